//! Paths that start with `~`. A shell does not expand it in `--flag=~/x`, and nothing does in a settings file.

use std::path::{Component, Path, PathBuf};

/// Replaces a leading `~` with the home directory. A path that exists as it is written stays, so that a node finds data
/// that it keeps under a directory named `~`.
///
/// # Errors
///
/// For `~user/…` and `$VARIABLE/…`, and if there is no home directory.
pub fn path(written: PathBuf) -> Result<PathBuf, String> {
    let mut parts = written.components();
    let first = match parts.next() {
        Some(Component::Normal(first)) if first.as_encoded_bytes().starts_with(b"~") && !written.exists() => {
            first
        }
        Some(Component::Normal(first))
            if first.as_encoded_bytes().starts_with(b"$") && !Path::new(first).exists() =>
        {
            first
        }
        _ => return Ok(written),
    };
    match std::env::home_dir() {
        Some(home) if first == "~" => Ok(home.join(parts.as_path())),
        _ if first != "~" && parts.next().is_none() => Ok(written),
        _ => Err(format!(
            "{} cannot be expanded; write the full path",
            first.display()
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leading_tilde_is_the_home_directory() {
        assert_eq!(
            path("~/q".into()).ok(),
            std::env::home_dir().map(|home| home.join("q"))
        );
        for unchanged in ["a/~/q", "./~/q", "/q", "~draft", ""] {
            assert_eq!(path(unchanged.into()), Ok(unchanged.into()));
        }
        for unexpanded in ["~ann/q", "$HOME/q", "${HOME}/q"] {
            assert!(path(unexpanded.into()).is_err(), "{unexpanded}");
        }
    }
}
