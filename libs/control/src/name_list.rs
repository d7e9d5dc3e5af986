//! Shortens lists of names for messages.

/// Abbreviates a list of names for a message, as in `a, b, c and 2 more`. The names are sorted first.
pub fn first_names<T: AsRef<str> + Ord>(names: impl IntoIterator<Item = T>) -> String {
    let mut names: Vec<T> = names.into_iter().collect();
    names.sort_unstable();
    let shown = names.iter().take(3).map(T::as_ref).collect::<Vec<_>>().join(", ");
    if names.len() <= 3 { shown } else { format!("{shown} and {} more", names.len() - 3) }
}
