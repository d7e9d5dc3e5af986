//! Turns the rows of one section into its checked type, and into the code that reads and shows it.

use std::collections::BTreeMap;

use super::ConfigKey;
use super::format::ValueFormat;
use crate::origin::ValueOrigins;
use crate::reader::{TomlSection, TomlSource};

/// The checked type of a section. Only the `section!` macro implements it.
pub(crate) trait ConfigSection: Sized {
    /// The section's name in the file.
    const SECTION: &'static str;

    fn keys() -> Vec<ConfigKey>;

    /// The values of an empty section.
    fn defaults() -> Self;

    /// Replaces each value that the file writes.
    fn read_keys(&mut self, reader: &mut KeyReader<'_, '_, '_>);

    /// Every value as (key path, text), in the order of the table. Absent values are left out.
    fn values(&self) -> Vec<(String, String)>;

    /// Reads the section. A key that is not written, or is refused, has its default.
    fn read(source: &mut TomlSource<'_>, root: &mut TomlSection<'_>, origins: &mut ValueOrigins) -> Self {
        Self::read_with(source, root, origins, |_, _| {})
    }

    /// Reads the section, and lets `inspect` see it before its unknown keys are reported.
    fn read_with(
        source: &mut TomlSource<'_>,
        root: &mut TomlSection<'_>,
        origins: &mut ValueOrigins,
        inspect: impl FnOnce(&mut TomlSource<'_>, &mut TomlSection<'_>),
    ) -> Self {
        let section = root.table(source, Self::SECTION);
        let mut reader = KeyReader { source, origins, section, nested: BTreeMap::new() };
        let mut values = Self::defaults();
        values.read_keys(&mut reader);
        let KeyReader { source, mut section, nested, .. } = reader;
        inspect(source, &mut section);
        nested.into_values().chain([section]).for_each(|table| table.finish(source));
        values
    }
}

/// Reads the keys of one section and records where each was written.
pub(crate) struct KeyReader<'r, 's, 't> {
    source: &'r mut TomlSource<'s>,
    origins: &'r mut ValueOrigins,
    section: TomlSection<'t>,
    /// The tables that dotted names such as `tables.local` have opened.
    nested: BTreeMap<&'static str, TomlSection<'t>>,
}

impl KeyReader<'_, '_, '_> {
    /// Replaces `field` if the key is written and valid.
    pub(super) fn read<T>(&mut self, name: &'static str, format: &impl ValueFormat<T>, field: &mut T) {
        let path = self.section.path_of(name);
        let (section, name) = match name.split_once('.') {
            Some((table, name)) => {
                (self.nested.entry(table).or_insert_with(|| self.section.table(self.source, table)), name)
            }
            None => (&mut self.section, name),
        };
        if let Some(written) = format.read(self.source, section, name) {
            self.origins.insert_written(&path, written.place, written.elements);
            *field = written.value;
        }
    }
}

/// Declares a section: `pub struct` makes its type too, `impl` uses a type of another crate.
/// `keys.rs` describes the rows.
macro_rules! section {
    (
        $(#[$doc:meta])*
        pub struct $section_type:ident in $section:literal {
            $($(#[$field_doc:meta])* $field:ident: $type:ty { $($row:tt)* })*
        }
        $(and { $($(#[$extra_doc:meta])* $extra:ident: $extra_type:ty,)* })?
    ) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub struct $section_type {
            $($(#[$field_doc])* pub $field: $type,)*
            $($($(#[$extra_doc])* pub $extra: $extra_type,)*)?
        }

        section! { impl $section_type in $section { $($field: $type { $($row)* })* } $(and { $($extra,)* })? }
    };
    (
        impl $section_type:ident in $section:literal {
            $($field:ident: $type:ty {
                $(name: $name:literal,)?
                format: $format:expr,
                default: $default:expr,
                $(default_text: $default_text:expr,)?
                $(range: $range:literal,)?
                applies: $applies:ident,
                manual: $manual:literal,
            })*
        }
        $(and { $($extra:ident,)* })?
    ) => {
        impl ConfigSection for $section_type {
            const SECTION: &'static str = $section;

            fn keys() -> Vec<ConfigKey> {
                let defaults = Self::defaults();
                vec![$(ConfigKey {
                    section: $section,
                    name: section!(@name $field $($name)?),
                    default: ValueFormat::<$type>::show(&$format, &defaults.$field),
                    default_text: section!(@option $($default_text)?),
                    range: section!(@option $($range)?),
                    applies: ApplyMode::$applies,
                    manual: $manual,
                }),*]
            }

            fn defaults() -> Self {
                Self { $($field: $default,)* $($($extra: Default::default(),)*)? }
            }

            fn read_keys(&mut self, reader: &mut KeyReader<'_, '_, '_>) {
                $(reader.read(section!(@name $field $($name)?), &$format, &mut self.$field);)*
            }

            fn values(&self) -> Vec<(String, String)> {
                [$((section!(@name $field $($name)?), $format.show(&self.$field))),*]
                    .into_iter()
                    .filter_map(|(name, text)| Some((format!("{}.{name}", $section), text?)))
                    .collect()
            }
        }
    };
    (@name $field:ident) => { stringify!($field) };
    (@name $field:ident $name:literal) => { $name };
    (@option) => { None };
    (@option $value:expr) => { Some($value) };
}

pub(super) use section;
