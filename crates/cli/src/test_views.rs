//! Builds the client's views in tests. They are `#[non_exhaustive]`, so this crate cannot write their struct literals.

/// Takes a struct literal. Without a base, the other fields have their defaults.
macro_rules! view {
    ($type:path { $($field:ident $(: $value:expr)?),* $(,)? }) => {
        view!($type { $($field $(: $value)?,)* ..Default::default() })
    };
    ($type:path { $($field:ident $(: $value:expr)?,)* ..$base:expr }) => {{
        let mut view: $type = $base;
        $(view.$field = view!(@value $field $($value)?);)*
        view
    }};
    (@value $field:ident) => { $field };
    (@value $field:ident $value:expr) => { $value };
}

pub(crate) use view;
