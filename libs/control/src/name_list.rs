//! Shortens lists of names for messages.

/// The first three names in order, and how many more there are.
pub fn first_names<T: AsRef<str> + Ord>(names: impl IntoIterator<Item = T>) -> String {
    let mut names: Vec<T> = names.into_iter().collect();
    names.sort_unstable();
    let shown = names.iter().take(3).map(T::as_ref).collect::<Vec<_>>().join(", ");
    if names.len() <= 3 { shown } else { format!("{shown} and {} more", names.len() - 3) }
}
