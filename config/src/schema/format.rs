//! The formats of values: how each is read from the file, and how `overlayctl config show` prints it.
//!
//! If a format holds a text, problems use that text to describe the expected value.

use std::fmt::Display;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;

use overlay_wire::Prefix;

use crate::endpoint::ConfiguredEndpoint;
use crate::problem::FileLocation;
use crate::reader::{Located, TomlSection, TomlSource, UnicastPrefix, expect, integer, kind, quote, show_list, string};

/// How values of type `T` are written.
pub(super) trait ValueFormat<T> {
    /// Reads a key; `None` when it is not written, or after reporting what is wrong with it.
    fn read(
        &self,
        source: &mut TomlSource<'_>,
        section: &mut TomlSection<'_>,
        name: &'static str,
    ) -> Option<WrittenValue<T>>;

    /// The value as text; `None` when it stands for an absent key.
    fn show(&self, value: &T) -> Option<String>;
}

/// A value and where it was written.
pub(super) struct WrittenValue<T> {
    pub(super) value: T,
    pub(super) place: FileLocation,
    /// The place of each element, for a list.
    pub(super) elements: Vec<FileLocation>,
}

impl<T> From<Located<T>> for WrittenValue<T> {
    fn from(Located { value, place }: Located<T>) -> Self {
        Self { value, place, elements: Vec::new() }
    }
}

pub(super) struct Boolean;

impl ValueFormat<bool> for Boolean {
    fn read(
        &self,
        source: &mut TomlSource<'_>,
        section: &mut TomlSection<'_>,
        name: &'static str,
    ) -> Option<WrittenValue<bool>> {
        section.boolean(source, name).map(WrittenValue::from)
    }

    fn show(&self, value: &bool) -> Option<String> {
        Some(value.to_string())
    }
}

pub(super) struct Integer(pub(super) RangeInclusive<i64>);

impl<T: TryFrom<i64> + Display> ValueFormat<T> for Integer {
    fn read(
        &self,
        source: &mut TomlSource<'_>,
        section: &mut TomlSection<'_>,
        name: &'static str,
    ) -> Option<WrittenValue<T>> {
        section.integer(source, name, self.0.clone()).map(WrittenValue::from)
    }

    fn show(&self, value: &T) -> Option<String> {
        Some(value.to_string())
    }
}

/// A packet mark other than zero, shown in hexadecimal.
pub(super) struct Mark;

impl ValueFormat<u32> for Mark {
    fn read(
        &self,
        source: &mut TomlSource<'_>,
        section: &mut TomlSection<'_>,
        name: &'static str,
    ) -> Option<WrittenValue<u32>> {
        Integer(1..=4_294_967_295).read(source, section, name)
    }

    fn show(&self, value: &u32) -> Option<String> {
        Some(format!("{value:#x}"))
    }
}

/// `"auto"`, which is `None`, or an integer that the function accepts.
pub(super) struct AutoOr<T>(pub(super) &'static str, pub(super) fn(u16) -> Option<T>);

impl<T: Display> ValueFormat<Option<T>> for AutoOr<T> {
    fn read(
        &self,
        source: &mut TomlSource<'_>,
        section: &mut TomlSection<'_>,
        name: &'static str,
    ) -> Option<WrittenValue<Option<T>>> {
        let located = section.value(source, name, self.0, |value| {
            if value.as_str() == Some("auto") {
                return Ok(None);
            }
            let number = integer(value).map_err(|_| kind(value))?;
            u16::try_from(number).ok().and_then(self.1).map(Some).ok_or_else(|| format!("{number} is out of range"))
        });
        located.map(WrittenValue::from)
    }

    fn show(&self, value: &Option<T>) -> Option<String> {
        Some(value.as_ref().map_or_else(|| "auto".to_owned(), T::to_string))
    }
}

/// A string that the function accepts.
pub(super) struct Text(pub(super) &'static str, pub(super) fn(&str) -> bool);

impl ValueFormat<String> for Text {
    fn read(
        &self,
        source: &mut TomlSource<'_>,
        section: &mut TomlSection<'_>,
        name: &'static str,
    ) -> Option<WrittenValue<String>> {
        let located = section.value(source, name, self.0, |value| {
            let text = string(value)?;
            if self.1(text) { Ok(text.to_owned()) } else { Err(format!("got {}", quote(text))) }
        });
        located.map(WrittenValue::from)
    }

    fn show(&self, value: &String) -> Option<String> {
        Some(value.clone())
    }
}

/// A string that parses as the field's type.
pub(super) struct Parsed(pub(super) &'static str);

impl<T: FromStr<Err: Display> + Display> ValueFormat<T> for Parsed {
    fn read(
        &self,
        source: &mut TomlSource<'_>,
        section: &mut TomlSection<'_>,
        name: &'static str,
    ) -> Option<WrittenValue<T>> {
        section.text(source, name, self.0).map(WrittenValue::from)
    }

    fn show(&self, value: &T) -> Option<String> {
        Some(value.to_string())
    }
}

pub(super) struct AbsolutePath;

impl ValueFormat<PathBuf> for AbsolutePath {
    fn read(
        &self,
        source: &mut TomlSource<'_>,
        section: &mut TomlSection<'_>,
        name: &'static str,
    ) -> Option<WrittenValue<PathBuf>> {
        section.path(source, name).map(WrittenValue::from)
    }

    fn show(&self, value: &PathBuf) -> Option<String> {
        Some(value.display().to_string())
    }
}

/// `"off"`, which is `None`, or a port other than zero at an address that the function accepts.
pub(super) struct ListenAddress(pub(super) &'static str, pub(super) fn(&SocketAddr) -> bool);

impl ValueFormat<Option<SocketAddr>> for ListenAddress {
    fn read(
        &self,
        source: &mut TomlSource<'_>,
        section: &mut TomlSection<'_>,
        name: &'static str,
    ) -> Option<WrittenValue<Option<SocketAddr>>> {
        let located = section.value(source, name, self.0, |value| {
            let text = string(value)?;
            if text == "off" {
                return Ok(None);
            }
            let address = text.parse().ok().filter(|address: &SocketAddr| address.port() != 0 && self.1(address));
            address.map(Some).ok_or_else(|| format!("got {}", quote(text)))
        });
        located.map(WrittenValue::from)
    }

    fn show(&self, value: &Option<SocketAddr>) -> Option<String> {
        Some(value.map_or_else(|| "off".to_owned(), |address| address.to_string()))
    }
}

/// A list of strings. Each parses as a `P`, which the function turns into an element.
pub(super) struct List<P, T>(pub(super) &'static str, pub(super) fn(P) -> T);

impl<P: FromStr<Err: Display>, T: Display> ValueFormat<Vec<T>> for List<P, T> {
    fn read(
        &self,
        source: &mut TomlSource<'_>,
        section: &mut TomlSection<'_>,
        name: &'static str,
    ) -> Option<WrittenValue<Vec<T>>> {
        let list = section.list(source, name, self.0)?;
        let (value, elements) = list.value.into_iter().map(|element| (self.1(element.value), element.place)).unzip();
        Some(WrittenValue { value, place: list.place, elements })
    }

    fn show(&self, value: &Vec<T>) -> Option<String> {
        Some(show_list(value))
    }
}

/// A list of endpoints, of which the field takes the addresses and not the names.
pub(super) struct OwnAddresses;

impl ValueFormat<Vec<SocketAddr>> for OwnAddresses {
    fn read(
        &self,
        source: &mut TomlSource<'_>,
        section: &mut TomlSection<'_>,
        name: &'static str,
    ) -> Option<WrittenValue<Vec<SocketAddr>>> {
        let list = section.list(source, name, expect::ENDPOINT)?;
        let addresses = list.value.into_iter().filter_map(|element| match element.value {
            ConfiguredEndpoint::Address(address) => Some((address, element.place)),
            ConfiguredEndpoint::Name(_) => None,
        });
        let (value, elements) = addresses.unzip();
        Some(WrittenValue { value, place: list.place, elements })
    }

    fn show(&self, value: &Vec<SocketAddr>) -> Option<String> {
        Some(show_list(value))
    }
}

/// A list of prefixes that can be routed.
pub(super) const PREFIXES: List<UnicastPrefix, Prefix> = List(expect::PREFIX, |prefix| prefix.0);

/// The name of an interface, or its start and `*`. It has only characters that `nft` takes literally.
pub(super) struct InterfacePattern(pub(super) String);

impl FromStr for InterfacePattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let stem = text.strip_suffix('*').unwrap_or(text);
        let is_plain = stem.chars().all(|c| c.is_ascii_alphanumeric() || "-_.@".contains(c));
        let is_valid = is_plain && !stem.is_empty() && text.len() <= 15;
        is_valid
            .then(|| Self(text.to_owned()))
            .ok_or_else(|| "it needs 1 to 15 letters, digits, `-`, `_` or `.`".into())
    }
}

/// An address that the filter refuses only because it may be a metadata service.
pub(super) struct LinkLocal(pub(super) std::net::IpAddr);

impl FromStr for LinkLocal {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let address = text.parse().map_err(|_| "it is not an address")?;
        let is_valid = matches!(address, std::net::IpAddr::V4(v4) if v4.is_link_local())
            || overlay_wire::metadata::contains(address);
        is_valid.then_some(Self(address)).ok_or_else(|| "other addresses need no entry, or cannot be routed".into())
    }
}

/// One prefix, or a list with at most one of each family. Each has room for addresses.
pub(super) struct PrefixPerFamily;

impl ValueFormat<Vec<Prefix>> for PrefixPerFamily {
    fn read(
        &self,
        source: &mut TomlSource<'_>,
        section: &mut TomlSection<'_>,
        name: &'static str,
    ) -> Option<WrittenValue<Vec<Prefix>>> {
        let expected = "a prefix, or one of each family in a list, as in \"10.96.0.0/16\"";
        let located = section.value(source, name, expected, |value| {
            let parse = |text: &str| text.parse::<UnicastPrefix>().map(|prefix| prefix.0);
            let list = match value.as_array() {
                Some(array) => array.iter().map(|item| parse(string(item.get_ref())?)).collect::<Result<_, _>>()?,
                None => vec![parse(string(value)?)?],
            };
            if list.len() > 2 || list.len() == 2 && list[0].is_ipv4() == list[1].is_ipv4() {
                return Err("two of one family".to_owned());
            }
            match list.iter().find(|prefix| prefix.len() > if prefix.is_ipv4() { 29 } else { 125 }) {
                Some(prefix) => Err(format!("{prefix} is too small")),
                None => Ok(list),
            }
        });
        located.map(WrittenValue::from)
    }

    fn show(&self, value: &Vec<Prefix>) -> Option<String> {
        Some(show_list(value))
    }
}

/// Another format, for a field that is `None` unless the key is written.
pub(super) struct Optional<F>(pub(super) F);

impl<T, F: ValueFormat<T>> ValueFormat<Option<T>> for Optional<F> {
    fn read(
        &self,
        source: &mut TomlSource<'_>,
        section: &mut TomlSection<'_>,
        name: &'static str,
    ) -> Option<WrittenValue<Option<T>>> {
        let WrittenValue { value, place, elements } = self.0.read(source, section, name)?;
        Some(WrittenValue { value: Some(value), place, elements })
    }

    fn show(&self, value: &Option<T>) -> Option<String> {
        self.0.show(value.as_ref()?)
    }
}

/// A string for a field that is empty unless the key is written.
pub(super) struct EmptyOr(pub(super) Text);

impl ValueFormat<String> for EmptyOr {
    fn read(
        &self,
        source: &mut TomlSource<'_>,
        section: &mut TomlSection<'_>,
        name: &'static str,
    ) -> Option<WrittenValue<String>> {
        self.0.read(source, section, name)
    }

    fn show(&self, value: &String) -> Option<String> {
        (!value.is_empty()).then(|| value.clone())
    }
}
