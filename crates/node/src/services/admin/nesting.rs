//! The depth of a JSON text, without parsing it.

use crate::common::error::BrokerError;

/// Most objects and arrays within one another, in a request and in a stored value. Parsers stop at about twice as many,
/// so a value still fits when a listing or an export wraps it.
pub const JSON_DEPTH_MAX: usize = 64;

/// Checks the depth of a JSON text.
///
/// # Errors
///
/// If it is nested more deeply than `depth_max`.
pub fn check_nesting(json: &[u8], depth_max: usize) -> Result<(), BrokerError> {
    let mut depth = 0_usize;
    for byte in outside_strings(json) {
        match byte {
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth = depth.saturating_sub(1),
            _ => {}
        }
        if depth > depth_max {
            return Err(BrokerError::Invalid {
                field: "JSON",
                problem: format!("objects and arrays are nested more than {depth_max} deep; flatten them"),
            });
        }
    }
    Ok(())
}

fn outside_strings(json: &[u8]) -> impl Iterator<Item = u8> {
    let (mut is_in_string, mut is_escaped) = (false, false);
    json.iter().copied().filter(move |byte| {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'"' => is_in_string = !is_in_string,
            b'\\' => is_escaped = is_in_string,
            _ => {}
        }
        !is_in_string
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_outside_strings_counts() {
        let json = br#"{"body":"{[,\"{[,\\","tokens":["a","b"]}"#;
        assert!(check_nesting(json, 2).is_ok() && check_nesting(json, 1).is_err());
    }
}
