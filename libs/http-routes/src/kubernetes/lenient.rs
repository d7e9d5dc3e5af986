//! Reads Kubernetes objects into structs without ever refusing one.
//!
//! A cluster may have older or newer CRDs than we know, and an object that failed to parse would lose its routes and its status. So unknown
//! fields are ignored, and a field that is missing, null or of the wrong type reads as empty, zero or false. An `Option` is `None` only
//! if its field is missing or null.
//!
//! Structs need no `#[serde(default)]`. Every enum needs a variant for unknown values: either `#[serde(other)]`, or a last variant
//! with a `String` under `#[serde(field_identifier)]`.

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, IntoDeserializer, Visitor};
use serde_json::{Error, Value};

/// Reads an object or a part of one.
#[must_use]
pub fn read<T: DeserializeOwned + Default>(value: &Value) -> T {
    let result = T::deserialize(LenientDeserializer(value));
    debug_assert!(result.is_ok(), "{} has a field that does not take every value", std::any::type_name::<T>());
    result.unwrap_or_default()
}

struct LenientDeserializer<'a>(&'a Value);

type StaticNames = &'static [&'static str];

impl LenientDeserializer<'_> {
    fn text(&self) -> &str {
        self.0.as_str().unwrap_or_default()
    }
}

impl<'de> IntoDeserializer<'de, Error> for LenientDeserializer<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

macro_rules! integers {
    ($($method:ident => $visit:ident,)+) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            let number = self.0.as_number().and_then(|number| number.as_i128()?.try_into().ok());
            visitor.$visit(number.unwrap_or(0))
        }
    )+};
}

impl<'de> Deserializer<'de> for LenientDeserializer<'de> {
    type Error = Error;

    integers! {
        deserialize_u8 => visit_u8,
        deserialize_u16 => visit_u16,
        deserialize_u32 => visit_u32,
        deserialize_u64 => visit_u64,
        deserialize_i32 => visit_i32,
        deserialize_i64 => visit_i64,
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.0.deserialize_any(visitor)
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(self.0.as_bool().unwrap_or_default())
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_f64(self.0.as_f64().unwrap_or_default())
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(self.text())
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(self.text())
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, _: StaticNames, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_enum(self.text().into_deserializer())
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let items = self.0.as_array().map(Vec::as_slice).unwrap_or_default();
        visitor.visit_seq(SeqDeserializer::new(items.iter().map(LenientDeserializer)))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let entries = self.0.as_object().into_iter().flatten();
        visitor.visit_map(MapDeserializer::new(entries.map(|(key, value)| (key.as_str(), LenientDeserializer(value)))))
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, fields: StaticNames, visitor: V) -> Result<V::Value, Error> {
        visitor
            .visit_map(MapDeserializer::new(fields.iter().map(|field| (*field, LenientDeserializer(&self.0[field])))))
    }

    serde::forward_to_deserialize_any! {
        i8 i16 f32 char str bytes byte_buf unit_struct newtype_struct tuple tuple_struct ignored_any
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use serde_json::json;

    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    struct Sample {
        name: String,
        port: u16,
        hosts: Vec<String>,
        path: Option<String>,
    }

    #[test]
    fn odd_field_reads_as_empty_and_spares_its_neighbours() {
        for odd in [json!(null), json!(-1), json!(70_000), json!("x"), json!({ "a": 1 })] {
            let sample: Sample = read(&json!({ "name": "web", "port": odd, "hosts": odd, "unknown": odd }));
            assert_eq!(sample, Sample { name: "web".to_owned(), ..Sample::default() });
        }
    }

    #[test]
    fn option_of_the_wrong_type_is_not_taken_for_absent() {
        assert_eq!(read::<Sample>(&json!({ "path": null })).path, None);
        assert_eq!(read::<Sample>(&json!({ "path": 7 })).path, Some(String::new()));
    }
}
