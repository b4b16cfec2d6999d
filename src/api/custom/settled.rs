//! Checks whether pruning and defaulting would change stored JSON, which is only possible after a change of the schema. The
//! check takes a fraction of the time that decoding, changing and encoding the object would take.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

use super::coerce::{is_meta, prune_nulls};
use super::embedded::repair_metadata;
use super::shape::{Others, Shape};

/// Whether an object stays as it is when it is pruned and defaulted. In rare cases returns false although it does.
pub fn is_settled(shape: &Shape, json: &[u8]) -> bool {
    let mut reader = serde_json::Deserializer::from_slice(json);
    let object = Expected { shape: Some(shape), resource: true, keeps: false, nullable: false };
    object.deserialize(&mut reader).is_ok() && reader.end().is_ok()
}

/// What the schema says about a value. Reading the value fails if it would change.
#[derive(Clone, Copy)]
struct Expected<'s> {
    /// `None` if all fields in the value are unknown.
    shape: Option<&'s Shape>,
    /// The value is an object with metadata.
    resource: bool,
    /// Unknown fields are kept.
    keeps: bool,
    nullable: bool,
}

/// What happens to a field.
enum Field<'s> {
    /// It stays as it is.
    Free,
    In(Expected<'s>, bool),
    /// The `apiVersion`, `kind` or `metadata` of an embedded resource.
    Embedded {
        schema: Option<&'s Shape>,
        is_metadata: bool,
    },
    Changes,
}

impl<'s> Expected<'s> {
    fn of_field(self, shape: &'s Shape, name: &str) -> Field<'s> {
        if self.resource && is_meta(name) {
            return match shape.field(name) {
                Some(field) if field.has.defaults => Field::Changes,
                field if shape.embedded => Field::Embedded { schema: field, is_metadata: name == "metadata" },
                _ => Field::Free,
            };
        }
        match (shape.property(name), &shape.others) {
            (Some(field), _) => Field::In(Expected::known(field), field.default.is_some()),
            (None, Others::As(field)) => Field::In(Expected::known(field), false),
            (None, Others::Allowed(_)) => {
                Field::In(Expected { shape: None, resource: false, keeps: false, nullable: true }, false)
            }
            (None, Others::Unsaid) if self.keeps || shape.preserve => Field::Free,
            (None, Others::Unsaid) => Field::Changes,
        }
    }

    fn known(field: &'s Shape) -> Expected<'s> {
        Expected { shape: Some(field), resource: field.embedded, keeps: false, nullable: field.nullable }
    }
}

impl<'de> DeserializeSeed<'de> for Expected<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<(), D::Error> {
        reader.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Expected<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value that stays as it is")
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        if self.nullable { Ok(()) } else { Err(E::custom("null")) }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        let keeps = self.keeps || self.shape.is_some_and(|shape| shape.preserve);
        let items = self.shape.and_then(|shape| shape.items.as_deref());
        if keeps && items.is_none() {
            while list.next_element::<IgnoredAny>()?.is_some() {}
            return Ok(());
        }
        let item = Expected {
            shape: items,
            resource: items.is_some_and(|items| items.embedded),
            keeps,
            nullable: items.is_none_or(|items| items.nullable || items.default.is_none()),
        };
        while list.next_element_seed(item)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let mut defaulted = 0;
        while let Some(field) = map.next_key_seed(Name(self))? {
            match field {
                Field::Free => drop(map.next_value::<IgnoredAny>()?),
                Field::In(place, has_default) => {
                    map.next_value_seed(place)?;
                    defaulted += usize::from(has_default);
                }
                Field::Embedded { schema, is_metadata } => {
                    let stored: Value = map.next_value()?;
                    let mut read = stored.clone();
                    schema.inspect(|schema| prune_nulls(schema, &mut read));
                    if is_metadata {
                        repair_metadata(&mut read);
                    }
                    if read != stored || stored.is_null() || !(is_metadata || stored.is_string()) {
                        return Err(A::Error::custom("malformed metadata"));
                    }
                }
                Field::Changes => return Err(A::Error::custom("an unknown field")),
            }
        }
        let defaults = self.shape.filter(|shape| shape.has.defaults).map_or(&[][..], |shape| &shape.fields);
        if defaulted < defaults.iter().filter(|(_, field)| field.default.is_some()).count() {
            return Err(A::Error::custom("a missing default"));
        }
        Ok(())
    }
}

/// The name of a field of the object at this place.
struct Name<'s>(Expected<'s>);

impl<'de, 's> DeserializeSeed<'de> for Name<'s> {
    type Value = Field<'s>;

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<Field<'s>, D::Error> {
        reader.deserialize_str(self)
    }
}

impl<'s> Visitor<'_> for Name<'s> {
    type Value = Field<'s>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a name")
    }

    fn visit_str<E>(self, name: &str) -> Result<Field<'s>, E> {
        Ok(match self.0.shape {
            Some(shape) => self.0.of_field(shape, name),
            None if self.0.keeps => Field::Free,
            None => Field::Changes,
        })
    }
}
