//! The depth of JSON.

use crate::error::BrokerError;

/// Most objects and arrays within one another, in a request and in a stored value. Parsers stop at about twice as many,
/// so a value still fits when a listing or an export wraps it.
pub const JSON_DEPTH_MAX: usize = 64;

/// Checks a JSON text without parsing it.
///
/// # Errors
///
/// If it is nested more deeply than `depth_max`.
pub fn check_nesting(json: &[u8], depth_max: usize) -> Result<(), BrokerError> {
    let (mut depth, mut is_in_string, mut is_escaped) = (0_usize, false, false);
    for byte in json {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'"' => is_in_string = !is_in_string,
            b'\\' => is_escaped = is_in_string,
            b'{' | b'[' if !is_in_string => depth += 1,
            b'}' | b']' if !is_in_string => depth = depth.saturating_sub(1),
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
