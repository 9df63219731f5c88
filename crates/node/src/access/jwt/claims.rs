//! Reads the name, the mapping and the scopes of a verified token, as RabbitMQ's OAuth 2 plugin does.

use std::collections::BTreeSet;

use percent_encoding::percent_decode_str;
use quorate_core::ids::UserName;
use quorate_core::issuer::{Claim, Issuer, IssuerSettings};
use serde_json::Value;

use crate::common::grant::{Glob, Permission, Rule, Scopes, VHOST_MARK};

/// Most bytes of the scopes that count, after aliases and variables are replaced. Each forwarded command may carry them.
const SCOPES_BYTES_MAX: usize = 8 << 10;

/// The standard claim, and that of Keycloak's authorization services.
const SCOPE_CLAIMS: [&str; 2] = ["scope", "authorization.permissions.scopes"];

/// The subject's name.
pub(super) fn name<'a>(claims: &'a Value, settings: &IssuerSettings) -> Option<&'a str> {
    let names = settings
        .name_claims
        .iter()
        .map(String::as_str)
        .chain(["sub", "client_id"]);
    let mut texts = names.filter_map(|name| claims[name].as_str());
    texts.find(|text| !text.is_empty())
}

/// The mapping that applies. One of `sub` comes first, and the others must agree.
pub(super) fn mapping<'a>(
    claims: &Value,
    issuer: &'a Issuer,
) -> Result<Option<(&'a Claim, &'a UserName)>, String> {
    let has = |claim: &Claim| {
        let mut found = at_path(claims, &claim.name).into_iter().flat_map(items);
        found.any(|value| has_text(value, &claim.value))
    };
    let matching = Vec::from_iter(issuer.mappings.iter().filter(|(claim, _)| has(claim)));
    if let Some(of_subject) = matching.iter().find(|(claim, _)| claim.name == "sub") {
        return Ok(Some(*of_subject));
    }
    match matching.iter().find(|(_, user)| *user != matching[0].1) {
        Some((other, _)) => Err(format!(
            "the claims {} and {other} are mapped to different users; map the claim sub",
            matching[0].0
        )),
        None => Ok(matching.first().copied()),
    }
}

/// A number or a boolean has the text that JSON writes for it.
fn has_text(value: &Value, text: &str) -> bool {
    match value {
        Value::String(own) => own == text,
        Value::Number(number) => number.to_string() == text,
        Value::Bool(own) => text.parse() == Ok(*own),
        _ => false,
    }
}

/// The scopes that count, and the others.
pub(super) fn scopes(claims: &Value, settings: &IssuerSettings) -> Result<(Scopes, Vec<String>), String> {
    let default_prefix = format!("{}.", settings.audience);
    let prefix = settings.scope_prefix.as_ref().unwrap_or(&default_prefix);
    let mut given = BTreeSet::new();
    for name in settings
        .scope_claims
        .iter()
        .map(String::as_str)
        .chain(SCOPE_CLAIMS)
    {
        for value in at_path(claims, name) {
            // An object has the scopes of each audience, without their prefix.
            let (value, prefix) = match value.is_object() {
                true => (&value[&settings.audience], default_prefix.as_str()),
                false => (value, ""),
            };
            given.extend(names(value).into_iter().map(|name| format!("{prefix}{name}")));
        }
    }
    let aliased = given
        .iter()
        .filter_map(|name| settings.scope_aliases.get(name))
        .flatten();
    let (mut scopes, mut ignored, mut bytes) = (Scopes::default(), Vec::new(), 0);
    for scope in BTreeSet::from_iter(given.iter().chain(aliased)) {
        match scope
            .strip_prefix(prefix.as_str())
            .and_then(|it| it.split_once(':'))
        {
            Some(("tag", tag)) => {
                bytes += tag.len() + 1;
                scopes.tags.push(tag.to_owned());
            }
            Some((permission, patterns)) if let Some(rule) = rule(permission, patterns, claims) => {
                let parts = [&rule.vhost, &rule.name]
                    .into_iter()
                    .chain(&rule.key)
                    .flat_map(|glob| &glob.0);
                bytes += parts.map(|part| part.len() + 1).sum::<usize>();
                scopes.rules.push(rule);
            }
            _ if settings.scope_aliases.contains_key(scope) => {}
            _ => ignored.push(scope.clone()),
        }
        if bytes > SCOPES_BYTES_MAX {
            return Err(format!(
                "the scopes exceed {SCOPES_BYTES_MAX} bytes; use patterns with *"
            ));
        }
    }
    scopes.rules.sort();
    scopes.rules.dedup();
    Ok((scopes, ignored))
}

/// Whether the claim `aud` has this audience.
pub(super) fn has_audience(claims: &Value, audience: &str) -> bool {
    claims["aud"] == audience || names(&claims["aud"]).contains(&audience)
}

/// The names in a claim. Only a plain space separates those of a text. An item of a list is one name, whatever it contains.
fn names(claim: &Value) -> Vec<&str> {
    match claim {
        Value::String(text) => text.split(' ').filter(|name| !name.is_empty()).collect(),
        _ => items(claim).iter().filter_map(Value::as_str).collect(),
    }
}

/// The items of a list, or else the value itself.
fn items(value: &Value) -> &[Value] {
    value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice)
}

/// The values at a path of names and dots, which also leads through lists of objects. A name may have dots of its own.
fn at_path<'a>(value: &'a Value, path: &str) -> Vec<&'a Value> {
    let mut found = Vec::new();
    for (name, inner) in value.as_object().into_iter().flatten() {
        match path.strip_prefix(name.as_str()) {
            Some("") => found.push(inner),
            Some(rest) if let Some(rest) = rest.strip_prefix('.') => {
                found.extend(items(inner).iter().flat_map(|item| at_path(item, rest)));
            }
            _ => {}
        }
    }
    found
}

fn rule(permission: &str, patterns: &str, claims: &Value) -> Option<Rule> {
    let permission = Permission::ALL.into_iter().find(|it| it.name() == permission)?;
    let mut globs = patterns.split('/').map(|pattern| glob(pattern, claims));
    let rule = Rule {
        permission,
        vhost: globs.next()??,
        name: globs.next()??,
        key: match globs.next() {
            Some(key) => Some(key?),
            None => None,
        },
    };
    globs.next().is_none().then_some(rule)
}

fn glob(pattern: &str, claims: &Value) -> Option<Glob> {
    let parts = pattern.split('*').map(|part| literal(part, claims));
    parts.collect::<Option<_>>().map(Glob)
}

/// Decodes a text without stars, and replaces `{vhost}` and `{CLAIM}`. A claim's value is never a pattern.
fn literal(mut rest: &str, claims: &Value) -> Option<String> {
    let printable = |text: &str| (!text.contains(char::is_control)).then(|| text.to_owned());
    let decoded = |text: &str| printable(&percent_decode_str(&text.replace('+', " ")).decode_utf8().ok()?);
    let mut text = String::new();
    while let Some((before, after)) = rest.split_once('{')
        && let Some((variable, after)) = after.split_once('}')
    {
        text += &decoded(before)?;
        text += &match claims[variable].as_str() {
            _ if variable == "vhost" => VHOST_MARK.to_string(),
            Some(value) => printable(value)?,
            None => decoded(&format!("{{{variable}}}"))?,
        };
        if text.len() > SCOPES_BYTES_MAX {
            return None;
        }
        rest = after;
    }
    Some(text + &decoded(rest)?)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn settings() -> IssuerSettings {
        IssuerSettings {
            audience: "mq".to_owned(),
            ..IssuerSettings::default()
        }
    }

    fn may_read(scope: &str, vhost: &str, name: &str) -> bool {
        let claims = json!({ "sub": "a*", "scope": scope });
        let (scopes, _) = scopes(&claims, &settings()).unwrap();
        scopes.granting(Permission::Read, vhost, name).next().is_some()
    }

    #[test]
    fn a_pattern_is_anchored_and_its_variables_are_literal() {
        for (scope, vhost, name, is_allowed) in [
            ("mq.read:*/*", "/", "jobs", true),
            ("mq.write:*/*", "/", "jobs", false),
            ("other.read:*/*", "/", "jobs", false),
            ("mq.read:%2F/jobs", "/", "jobs", true),
            ("mq.read:%2F/job", "/", "jobs", false),
            ("mq.read:%2F/obs", "/", "jobs", false),
            ("mq.read:shop/*", "/", "jobs", false),
            ("mq.read:*/a*b*a", "/", "aba", true),
            ("mq.read:*/ab*ba", "/", "aba", false),
            ("mq.read:*/a*b*b*a", "/", "aba", false),
            ("mq.read:*/a%2Ab", "/", "axb", false),
            ("mq.read:*/{sub}", "/", "a*", true),
            ("mq.read:*/{sub}", "/", "ab", false),
            ("mq.read:*/{vhost}-*", "shop", "shop-jobs", true),
            ("mq.read:*/%01-*", "shop", "shop-jobs", false),
            ("mq.read:*/{missing}*", "/", "jobs", false),
            ("mq.read:*", "/", "jobs", false),
            ("mq.read:*/*/*/*", "/", "jobs", false),
        ] {
            assert_eq!(may_read(scope, vhost, name), is_allowed, "{scope} {name}");
        }
    }

    #[test]
    fn scopes_come_from_nested_claims_objects_and_aliases() {
        let settings = IssuerSettings {
            scope_claims: ["realm.roles", "grants.scopes", "by.audience"]
                .map(str::to_owned)
                .into(),
            scope_aliases: [("ops".to_owned(), vec!["mq.tag:b".to_owned()])].into(),
            ..settings()
        };
        let claims = json!({
            "scope": "openid mq.tag:a",
            "realm": { "roles": ["ops", 7] },
            "grants": [{ "scopes": ["mq.tag:c"] }],
            "by.audience": { "mq": ["tag:d"], "other": ["tag:e"] },
        });
        let (scopes, ignored) = scopes(&claims, &settings).unwrap();
        assert_eq!(scopes.tags, ["a", "b", "c", "d"]);
        assert_eq!(ignored, ["openid"]);
    }

    #[test]
    fn an_item_of_a_list_is_one_name() {
        let alias = |name: &str, tag: &str| (name.to_owned(), vec![format!("mq.tag:{tag}")]);
        let settings = IssuerSettings {
            scope_claims: ["groups", "teams.groups"].map(str::to_owned).into(),
            scope_aliases: [alias("admins", "admin"), alias("Queue Users", "user")].into(),
            ..settings()
        };
        for (claims, tags) in [
            (json!({ "groups": ["Former admins", "admins "] }), ""),
            (json!({ "groups": ["Queue Users"] }), "user"),
            (json!({ "groups": "staff  admins" }), "admin"),
            (json!({ "groups": "Former\u{a0}admins Former\tadmins" }), ""),
            (json!({ "groups": { "mq": ["no tag:admin", "tag:a"] } }), "a"),
            (json!({ "groups": { "mq": "tag:a tag:b" } }), "a b"),
            (json!({ "groups": [{ "mq": "tag:admin" }] }), ""),
            (json!({ "scope": ["no mq.tag:admin"] }), ""),
            (json!({ "teams": [{ "groups": ["Former admins"] }] }), ""),
        ] {
            assert_eq!(
                scopes(&claims, &settings).unwrap().0.tags.join(" "),
                tags,
                "{claims}"
            );
        }
    }

    #[test]
    fn a_text_may_have_several_audiences() {
        for (audiences, has_mq) in [
            (json!("account mq"), true),
            (json!(["account", "mq"]), true),
            (json!(["account mq"]), false),
            (json!("mq2"), false),
        ] {
            assert_eq!(
                has_audience(&json!({ "aud": audiences }), "mq"),
                has_mq,
                "{audiences}"
            );
        }
    }

    #[test]
    fn a_mapping_matches_texts_numbers_and_booleans() {
        for (value, text, matches) in [
            (json!("42"), "42", true),
            (json!(42), "42", true),
            (json!(42), "042", false),
            (json!(true), "true", true),
            (json!(false), "true", false),
            (json!(null), "null", false),
            (json!({}), "{}", false),
        ] {
            assert_eq!(has_text(&value, text), matches, "{value} {text}");
        }
    }

    #[test]
    fn variables_cannot_inflate_the_scopes() {
        let scope = Vec::from_iter((0..9).map(|number| format!("mq.read:{number}/{{sub}}")));
        let claims = json!({ "sub": "a".repeat(1_000), "scope": scope });
        assert!(scopes(&claims, &settings()).unwrap_err().contains("exceed"));
    }
}
