//! The encoding of settings: a map from a field's tag to its value.
//!
//! A field at its default value is omitted. A new setting therefore changes no existing bytes, and an older node can
//! read any settings that do not use it. A tag is never reused, and a default never changes.

/// Implements `Serialize` and `Deserialize` for a struct whose fields have tags.
macro_rules! tagged {
    ($type:ty: { $($tag:literal => $field:ident,)* }) => { const _: () = {
        use std::fmt;

        use serde::de::{Error as _, MapAccess, Visitor};
        use serde::ser::SerializeMap as _;
        use serde::{Deserialize, Deserializer, Serialize, Serializer};

        impl Serialize for $type {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                // Names every field, so one without a tag does not compile.
                let Self { $($field),* } = self;
                let default = Self::default();
                let count = 0 $(+ usize::from(*$field != default.$field))*;
                let mut map = serializer.serialize_map(Some(count))?;
                $(if *$field != default.$field {
                    map.serialize_entry::<u32, _>(&$tag, $field)?;
                })*
                map.end()
            }
        }

        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                struct Fields;

                impl<'de> Visitor<'de> for Fields {
                    type Value = $type;

                    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                        f.write_str("tagged settings")
                    }

                    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<$type, A::Error> {
                        let mut value = <$type>::default();
                        while let Some(tag) = map.next_key::<u32>()? {
                            match tag {
                                $($tag => value.$field = map.next_value()?,)*
                                _ => return Err(A::Error::custom(format_args!("no setting has tag {tag}"))),
                            }
                        }
                        Ok(value)
                    }
                }

                deserializer.deserialize_map(Fields)
            }
        }
    }; };
}

pub(crate) use tagged;

#[cfg(test)]
mod tests {
    use crate::command::{Settings, SettingsPatch};

    #[test]
    fn only_fields_that_differ_from_their_default_are_written() {
        let settings = Settings {
            deliveries_max: 9,
            single_active_consumer: true,
            ..Settings::default()
        };
        let bytes = postcard::to_vec(&settings).unwrap();
        assert_eq!(bytes, [2, 2, 9, 15, 1]);
        assert_eq!(postcard::from_bytes(&bytes), Ok(settings));
    }

    #[test]
    fn a_patch_that_sets_a_default_keeps_it() {
        let patch = SettingsPatch {
            dead_letter_queue: Some(None),
            length_max: Some(0),
            ..SettingsPatch::default()
        };
        let bytes = postcard::to_vec(&patch).unwrap();
        assert_eq!(postcard::from_bytes(&bytes), Ok(patch));
    }

    #[test]
    fn an_unknown_tag_is_refused() {
        assert!(postcard::from_bytes::<Settings>(&[1, 99, 0]).is_err());
    }
}
