//! Keeps tokens out of error texts and logs, which may quote a token that was given in the wrong place.
//!
//! Each protocol, the log and the command line call [`without_tokens`] where they write such a text.

/// Lets people and secret scanners recognize an API token.
pub const API_TOKEN_PREFIX: &str = "qrt_";

/// The characters of an API token after its prefix: 256 bits in Base64.
const API_TOKEN_CHARS: usize = 43;

/// The header and the claims of a JSON Web Token begin with one of these: `{` and a quote or white space, in Base64.
const JSON_STARTS: [&str; 4] = ["eyJ", "eyA", "ewo", "ew0"];

/// Replaces each API token and each JSON Web Token, also one that is cut off, by `(a token)`.
#[must_use]
pub fn without_tokens(text: &str) -> String {
    let is_outside = |character: char| !character.is_ascii_alphanumeric() && !"-_.".contains(character);
    let mut shown = String::with_capacity(text.len());
    for piece in text.split_inclusive(is_outside) {
        let word = piece.trim_end_matches(is_outside);
        match token_start(word) {
            Some(start) => shown.extend([&word[..start], "(a token)", &piece[word.len()..]]),
            None => shown.push_str(piece),
        }
    }
    shown
}

/// A token may follow other characters, such as those of `%20` or `\n`.
fn token_start(word: &str) -> Option<usize> {
    let mut prefixes = word.match_indices(API_TOKEN_PREFIX).map(|(start, _)| start);
    let api_token = prefixes.find(|start| is_random_part(&word[start + API_TOKEN_PREFIX.len()..]));
    let starts_claims = |dot: &usize| JSON_STARTS.iter().any(|start| word[dot + 1..].starts_with(start));
    let claims = word.rmatch_indices('.').map(|(dot, _)| dot).find(starts_claims);
    let header = claims.and_then(|dot| {
        JSON_STARTS
            .iter()
            .filter_map(|start| word[..dot].find(start))
            .min()
    });
    api_token.into_iter().chain(header).min()
}

/// Whether a text begins as an API token does after its prefix. A name such as `sqrt_of_…` has dots or no capitals.
fn is_random_part(text: &str) -> bool {
    text.get(..API_TOKEN_CHARS)
        .is_some_and(|part| !part.contains('.') && part.bytes().any(|byte| byte.is_ascii_uppercase()))
}
