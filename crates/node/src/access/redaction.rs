//! Keeps tokens out of texts that quote a request, such as an error about a misspelt query.

use super::credentials::TOKEN_PREFIX;

/// The base64 of `{"`, with which the token of an identity provider begins.
const JWT_PREFIX: &str = "eyJ";

/// No token is shorter. A name such as `qrt_jobs` is.
const TOKEN_CHARS_MIN: usize = 40;

/// Replaces everything that looks like an API token or the token of an identity provider.
#[must_use]
pub fn without_tokens(text: &str) -> String {
    let is_in_token = |character: char| character.is_ascii_alphanumeric() || "-_.".contains(character);
    let mut redacted = String::with_capacity(text.len());
    for piece in text.split_inclusive(|character| !is_in_token(character)) {
        let word = piece.trim_end_matches(|character| !is_in_token(character));
        // A token may follow the digits of a percent-encoded character.
        let starts = [TOKEN_PREFIX, JWT_PREFIX].map(|prefix| word.find(prefix));
        match starts.into_iter().flatten().min() {
            Some(start) if word.len() - start >= TOKEN_CHARS_MIN => {
                redacted.extend([&word[..start], "(a token)", &piece[word.len()..]]);
            }
            _ => redacted.push_str(piece),
        }
    }
    redacted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_replaced_and_names_stay() {
        let (api_token, _) = crate::access::new_api_token();
        for token in [
            api_token.0.as_str(),
            "eyJhbGciOiJSUzI1NiJ9.eyJzdWIiOiJhbm4ifQ.c2ln-_",
        ] {
            let text = format!("queue 'qrt_jobs' é `{token}`, token%3D{token}");
            assert_eq!(
                without_tokens(&text),
                "queue 'qrt_jobs' é `(a token)`, token%3D(a token)"
            );
        }
    }
}
