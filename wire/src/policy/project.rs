//! Compose projects in rules. The plugins give a project's containers two labels, and `project:` is the way to write those.

use super::{Selector, is_label, is_name};

/// The key whose value is the project. Followed by a dot and the project, its value is the service.
pub const KEY: &str = "overlay.project";

/// The selector of a project, or of one of its services; `None` if rules cannot have such names.
#[must_use]
pub fn selector(project: &str, service: Option<&str>) -> Option<Selector> {
    let (key, value) = service.map_or((KEY.to_owned(), project), |service| (format!("{KEY}.{project}"), service));
    (is_name(project) && is_name(value) && is_label(&key)).then(|| Selector::Label { key, value: value.to_owned() })
}

/// The project and the service that a selector stands for.
#[must_use]
pub fn named_by(selector: &Selector) -> Option<(&str, Option<&str>)> {
    let Selector::Label { key, value } = selector else { return None };
    let named = match key.strip_prefix(KEY)? {
        "" => (value.as_str(), None),
        rest => (rest.strip_prefix('.')?, Some(value.as_str())),
    };
    (is_name(named.0) && is_name(value)).then_some(named)
}

#[cfg(test)]
mod tests {
    use super::super::FilterRule;

    #[test]
    fn project_and_service_are_written_back_as_they_were_read() {
        let text = "allow tcp/5432 from project:my_shop to project:my_shop/db.eu";
        assert_eq!(text.parse::<FilterRule>().unwrap().to_string(), text);

        for name in ["", "/db", "shop/", "shop/db/1", &format!("{}/db", "a".repeat(48))] {
            assert!(format!("allow tcp from any to project:{name}").parse::<FilterRule>().is_err(), "{name}");
        }
    }
}
