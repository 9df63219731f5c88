//! The format of `rabbitmq.conf`: lines of `key = value`, and `include PATTERN`.

use std::path::Path;

use quorate_values::text::lookalike;

use super::Variables;
use super::keys::Keys;
use crate::text_file;

/// Deeper includes are probably a cycle.
const INCLUDE_DEPTH_MAX: usize = 8;

pub(super) fn add_file(
    keys: &mut Keys,
    path: &Path,
    variables: &mut Variables,
    depth: usize,
) -> Result<(), String> {
    let (text, dir) = (text_file::read(path)?, path.parent().unwrap_or(Path::new("")));
    let mut lines = text.lines().map(str::trim).zip(1..);
    while let Some((line, number)) = lines.next() {
        let source = format!("{}:{number}", path.display());
        let invalid = |problem: &str| format!("{source}: {problem}");
        let before_comment = line.split('#').next().unwrap_or_default().trim_end();
        if before_comment.is_empty() {
            continue;
        }
        if let Some(pattern) = before_comment
            .strip_prefix("include ")
            .filter(|it| !it.contains('='))
        {
            if depth == INCLUDE_DEPTH_MAX {
                return Err(invalid("the files include each other"));
            }
            let included = text_file::matching(&dir.join(pattern.trim()))?;
            if included.is_empty() && !pattern.contains('*') {
                return Err(invalid("the included file does not exist"));
            }
            for path in included {
                add_file(keys, &path, variables, depth + 1)?;
            }
            continue;
        }
        let is_name =
            |name: &str| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#');
        let Some((name, rest)) = split_at_equals(line).filter(|(name, _)| is_name(name.trim_end())) else {
            return Err(invalid(
                &lookalike(line).unwrap_or_else(|| "expected key = value".to_owned()),
            ));
        };
        let mut rest = rest.trim_start().to_owned();
        while rest.starts_with("'''") && !rest[3..].contains("'''") {
            let (line, _) = lines
                .next()
                .ok_or_else(|| invalid("the quotes ''' are not closed"))?;
            rest.extend(["\n", line]);
        }
        let value = value(&rest).and_then(|value| substituted(value, keys, variables, dir));
        keys.set(
            name.trim_end(),
            &value.map_err(|problem| invalid(&problem))?,
            &source,
        );
    }
    Ok(())
}

/// The key of an alias may have `=`, as in `auth_oauth2.scope_aliases.CN=ops,OU=x = SCOPES`.
fn split_at_equals(line: &str) -> Option<(&str, &str)> {
    let (name, rest) = line.split_once('=')?;
    let is_alias = name
        .strip_prefix("auth_oauth2.scope_aliases.")
        .is_some_and(|alias| !alias.contains(['.', ' ']));
    let spaced = line
        .split_once(" = ")
        .filter(|(name, _)| is_alias && !name.contains('#'));
    spaced.or(Some((name, rest)))
}

/// The text after `=` without its comment and its single quotes. Double quotes are part of a value.
fn value(rest: &str) -> Result<&str, String> {
    let quote = if rest.starts_with("'''") { "'''" } else { "'" };
    let Some(quoted) = rest.strip_prefix(quote) else {
        let value = rest.split('#').next().unwrap_or_default().trim_end();
        return Some(value)
            .filter(|it| !it.is_empty())
            .ok_or_else(|| "the value is missing".to_owned());
    };
    match quoted.split_once(quote) {
        Some((value, after)) if after.trim_start().chars().next().is_none_or(|it| it == '#') => Ok(value),
        _ => Err("a value that begins with ' must end with it, and have no other".to_owned()),
    }
}

/// Replaces `$(VARIABLE)`, `$(key)` and `$(< FILE)`.
fn substituted(mut rest: &str, keys: &Keys, variables: &mut Variables, dir: &Path) -> Result<String, String> {
    let mut text = String::new();
    while let Some((before, after)) = rest.split_once("$(")
        && let Some((name, after)) = after.split_once(')')
    {
        let value = match name.strip_prefix('<') {
            Some(path) => Some(text_file::read(&dir.join(path.trim()))?.trim().to_owned()),
            None => variables
                .take_any(name)
                .or_else(|| Some(keys.get(name)?.value.clone())),
        };
        text.extend([
            before,
            &value.ok_or_else(|| format!("the variable {name:?} is not set"))?,
        ]);
        rest = after;
    }
    Ok(text + rest)
}
