//! Settings that are written as Erlang terms, as the keys of `rabbitmq.conf` that mean the same.

use std::collections::BTreeSet;
use std::path::Path;

use super::keys::Keys;
use super::variables::unquoted;
use crate::text_file;

/// RabbitMQ's settings have about six levels.
const DEPTH_MAX: usize = 32;

/// The first part of a key, and its name in `rabbitmq.conf`. A key of the application `rabbit` has no prefix there.
const RENAMED: [(&str, &str); 22] = [
    ("tcp_listeners", "listeners.tcp"),
    ("ssl_listeners", "listeners.ssl"),
    ("definitions.local_path", "definitions.local.path"),
    ("definitions.hashing.use_hashing", "definitions.skip_if_unchanged"),
    ("definitions.url", "definitions.https.url"),
    ("disk_free_limit.mem_relative", "disk_free_limit.relative"),
    ("default_permissions.1", "default_permissions.configure"),
    ("default_permissions.2", "default_permissions.write"),
    ("default_permissions.3", "default_permissions.read"),
    ("management.tcp_config", "management.tcp"),
    ("management.ssl_config", "management.ssl"),
    ("management.cors_allow_origins", "management.cors.allow_origins"),
    ("prometheus.tcp_config", "prometheus.tcp"),
    ("prometheus.ssl_config", "prometheus.ssl"),
    ("cluster_nodes", "cluster_formation.classic_config.nodes"),
    (
        "auth_backend_oauth2.extra_scopes_source",
        "auth_oauth2.additional_scopes_key",
    ),
    (
        "auth_backend_oauth2.key_config.algorithms",
        "auth_oauth2.algorithms",
    ),
    (
        "auth_backend_oauth2.key_config.default_key",
        "auth_oauth2.default_key",
    ),
    ("auth_backend_oauth2.key_config.jwks_url", "auth_oauth2.jwks_url"),
    (
        "auth_backend_oauth2.key_config.signing_keys",
        "auth_oauth2.signing_keys",
    ),
    ("auth_backend_oauth2.key_config", "auth_oauth2.https"),
    ("auth_backend_oauth2", "auth_oauth2"),
];

enum Term {
    /// An atom or a number.
    Word(String),
    /// A string or a binary.
    Text(String),
    Tuple(Vec<Term>),
    /// Also a map, as a list of pairs.
    List(Vec<Term>),
}

/// The text that is not parsed yet.
struct Parser<'a>(&'a str);

/// Whether a configuration file has this format.
pub(super) fn is_format_of(text: &str) -> bool {
    Parser(text).eat("[")
}

/// Reads `[{application, [{key, value}]}].`
pub(super) fn add_file(keys: &mut Keys, path: &Path) -> Result<(), String> {
    let (applications, source) = (read_list(path)?, path.display().to_string());
    let malformed = || format!("{source}: expected [{{application, [{{key, value}}]}}].");
    for application in &applications {
        let Some((application, Term::List(settings))) = application.as_pair() else {
            return Err(malformed());
        };
        for setting in settings {
            let (name, value) = setting.as_pair().ok_or_else(malformed)?;
            add(keys, application, name, value, &source);
        }
    }
    Ok(())
}

/// Reads `[one, other].`
pub(super) fn read_atoms(path: &Path) -> Result<BTreeSet<String>, String> {
    let atom = |term| match term {
        Term::Word(name) => Ok(name),
        _ => Err(format!(
            "{}: expected names, as in [rabbitmq_management].",
            path.display()
        )),
    };
    read_list(path)?.into_iter().map(atom).collect()
}

/// Reads each `-application key value` of Erlang's command line. The other flags are named without their values.
pub(super) fn add_arguments(
    keys: &mut Keys,
    line: &str,
    source: &str,
    warnings: &mut Vec<String>,
) -> Result<(), String> {
    let line = line.replace("\\\"", "\"");
    let mut words = unquoted(line.trim()).split_whitespace().peekable();
    let is_flag = |word: &str| word.starts_with(['-', '+']) && word[1..].starts_with(char::is_alphabetic);
    while let Some(flag) = words.next() {
        let values = Vec::from_iter(std::iter::from_fn(|| words.next_if(|word| !is_flag(word)))).join(" ");
        if matches!(flag, "-config" | "-args_file" | "-conf") {
            return Err(format!(
                "{flag} ({source}) names a file that is not read, and may restrict access; name it in RABBITMQ_CONFIG_FILE instead"
            ));
        }
        let is_read = |application: &&str| application.starts_with("rabbit") || *application == "ssl";
        let Some(application) = flag.strip_prefix('-').filter(is_read) else {
            warnings.push(format!("{} ({source}) is ignored", flag.escape_debug()));
            continue;
        };
        let mut parser = Parser(&values);
        while let Ok(Term::Word(name)) = parser.term(0) {
            let value = parser.term(0).and_then(|value| match value {
                // Quotes for the shell.
                Term::Word(inner) if inner.starts_with(['"', '[', '{', '<']) => Parser(&inner).term(0),
                value => Ok(value),
            });
            let value = value.map_err(|problem| format!("{source}: the value of {name}: {problem}"))?;
            add(keys, application, &name, &value, source);
        }
    }
    Ok(())
}

/// An integer such as `1_000` or `16#ff`, in decimal digits.
pub(super) fn decimal(text: &str) -> Option<String> {
    let text = text.replace('_', "");
    let (radix, digits) = text.split_once('#').unwrap_or(("10", &text));
    let radix = radix.parse().ok().filter(|radix| (2..=36).contains(radix))?;
    Some(u128::from_str_radix(digits, radix).ok()?.to_string())
}

fn read_list(path: &Path) -> Result<Vec<Term>, String> {
    let text = text_file::read(path)?;
    let mut parser = Parser(&text);
    let list = match parser.is_at_end() {
        true => Ok(Vec::new()),
        false => parser
            .term(0)
            .and_then(|term| match (term, parser.eat("."), parser.is_at_end()) {
                (Term::List(items), _, true) => Ok(items),
                _ => Err("expected one list and a full stop".to_owned()),
            }),
    };
    let line = text[..text.len() - parser.0.len()].matches('\n').count() + 1;
    list.map_err(|problem| format!("{}:{line}: {problem}", path.display()))
}

/// A setting replaces all keys that it stands for.
fn add(keys: &mut Keys, application: &str, name: &str, value: &Term, source: &str) {
    let name = match application {
        "rabbit" => name.to_owned(),
        _ => format!("{}.{name}", application.trim_start_matches("rabbitmq_")),
    };
    keys.take_all(&renamed(&name));
    for (_, new) in RENAMED
        .iter()
        .filter(|(old, _)| old.starts_with(&format!("{name}.")))
    {
        keys.take_all(new);
    }
    let mut flat = Vec::new();
    match (name.as_str(), value) {
        ("vm_memory_high_watermark", Term::Word(_)) => value.flatten(format!("{name}.relative"), &mut flat),
        ("disk_free_limit", Term::Word(_) | Term::Text(_)) => {
            value.flatten(format!("{name}.absolute"), &mut flat);
        }
        ("loopback_users" | "default_user_tags", Term::List(items)) if !items.is_empty() => {
            let members = items.iter().filter_map(Term::as_text);
            flat.extend(members.map(|member| (format!("{name}.{member}"), "true".to_owned())));
        }
        ("auth_backend_oauth2.scope_aliases", Term::List(items))
            if let Some(aliases) = items.iter().map(Term::as_alias).collect::<Option<Vec<_>>>() =>
        {
            for ((alias, scopes), number) in aliases.into_iter().zip(1..) {
                flat.push((format!("{name}.{number}.alias"), alias));
                flat.push((format!("{name}.{number}.scope"), scopes));
            }
        }
        _ => value.flatten(name, &mut flat),
    }
    for (name, value) in flat {
        keys.set(&renamed(&name), &value, source);
    }
}

fn renamed(name: &str) -> String {
    let with_prefix = |(old, new): &(&str, &str)| Some(format!("{new}{}", name.strip_prefix(old)?));
    RENAMED
        .iter()
        .find_map(with_prefix)
        .unwrap_or_else(|| name.to_owned())
}

impl Term {
    fn as_pair(&self) -> Option<(&str, &Self)> {
        match self {
            Self::Tuple(items) if let [Self::Word(name), value] = &items[..] => Some((name, value)),
            // The entry of a map, such as a signing key.
            Self::Tuple(items) if let [Self::Text(name), value @ Self::Tuple(_)] = &items[..] => {
                Some((name, value))
            }
            _ => None,
        }
    }

    /// An alias, and its scopes with spaces between them. A space within a scope is encoded.
    fn as_alias(&self) -> Option<(String, String)> {
        let Self::Tuple(items) = self else { return None };
        let (alias, scopes) = match &items[..] {
            [alias, Self::List(scopes)] => (alias, &scopes[..]),
            [alias, scope] => (alias, std::slice::from_ref(scope)),
            _ => return None,
        };
        let scopes = scopes
            .iter()
            .map(|scope| Some(scope.as_text()?.replace(' ', "%20")));
        Some((alias.as_text()?, scopes.collect::<Option<Vec<_>>>()?.join(" ")))
    }

    /// IANA's name of a cipher suite that is written as `{ecdhe_rsa, aes_256_gcm, aead, sha384}`, or as a map of those four.
    fn as_cipher_suite(&self) -> Option<String> {
        let field = |fields: &[Self], name| {
            let (_, value) = fields
                .iter()
                .filter_map(Self::as_pair)
                .find(|(key, _)| *key == name)?;
            value.as_text()
        };
        let [exchange, cipher, hash] = match self {
            Self::Tuple(items) if let [exchange, cipher, _, hash] = &items[..] => {
                [exchange, cipher, hash].map(Self::as_text)
            }
            Self::List(fields) => ["key_exchange", "cipher", "prf"].map(|name| field(fields, name)),
            _ => return None,
        };
        let name = match exchange?.as_str() {
            "any" => format!("TLS_{}_{}", cipher?, hash?),
            exchange => format!("TLS_{exchange}_WITH_{}_{}", cipher?, hash?),
        };
        Some(name.to_uppercase())
    }

    /// Also an address and its port.
    fn as_text(&self) -> Option<String> {
        let joined = |items: &[Self], by| {
            Some(
                items
                    .iter()
                    .map(Self::as_text)
                    .collect::<Option<Vec<_>>>()?
                    .join(by),
            )
        };
        match self {
            Self::Word(text) | Self::Text(text) => Some(text.clone()),
            Self::Tuple(items) if items.len() == 4 => joined(items, "."),
            Self::Tuple(items) if items.len() == 8 => {
                let segments = items.iter().map(|item| item.as_text()?.parse().ok());
                let segments: [u16; 8] = segments.collect::<Option<Vec<_>>>()?.try_into().ok()?;
                Some(std::net::Ipv6Addr::from(segments).to_string())
            }
            Self::Tuple(items) if items.len() == 2 && self.as_pair().is_none() => joined(items, ":"),
            Self::Tuple(_) | Self::List(_) => None,
        }
    }

    /// The items of a list get their names if they are pairs, and otherwise numbers from 1.
    fn flatten(&self, name: String, flat: &mut Vec<(String, String)>) {
        let items = match self {
            _ if let Some(text) = self.as_text() => return flat.push((name, text)),
            Self::Tuple(items) | Self::List(items) if self.as_pair().is_none() => items,
            pair => std::slice::from_ref(pair),
        };
        for (item, number) in items.iter().zip(1..) {
            match item.as_pair() {
                Some((host, port)) if name.ends_with("_listeners") => {
                    let port = port.as_text().unwrap_or_default();
                    flat.push((format!("{name}.{number}"), format!("{host}:{port}")));
                }
                None if name.ends_with(".ciphers")
                    && let Some(suite) = item.as_cipher_suite() =>
                {
                    flat.push((format!("{name}.{number}"), suite));
                }
                Some((key, value)) => value.flatten(format!("{name}.{key}"), flat),
                None => item.flatten(format!("{name}.{number}"), flat),
            }
        }
        if items.is_empty() {
            flat.push((name, "none".to_owned()));
        }
    }
}

impl Parser<'_> {
    fn term(&mut self, depth: usize) -> Result<Term, String> {
        if depth == DEPTH_MAX {
            return Err(format!("terms are nested more than {DEPTH_MAX} deep"));
        }
        let term = if self.eat("[") {
            Term::List(self.items("]", depth)?)
        } else if self.eat("{") {
            Term::Tuple(self.items("}", depth)?)
        } else if self.eat("#{") {
            Term::List(self.items("}", depth)?)
        } else if self.eat("<<") {
            let text = if self.eat("\"") {
                self.quoted('"')?
            } else {
                String::new()
            };
            self.eat("/utf8");
            self.expect(">>")?;
            Term::Text(text)
        } else if self.eat("\"") {
            Term::Text(self.quoted('"')?)
        } else if self.eat("'") {
            Term::Word(self.quoted('\'')?)
        } else {
            // A shell may have removed the quotes of a path.
            let rest = self
                .0
                .trim_start_matches(|it: char| it.is_alphanumeric() || "_@.-/#+".contains(it));
            let word = &self.0[..self.0.len() - rest.len()];
            self.0 = rest;
            Term::Word(
                Some(word.to_owned())
                    .filter(|it| !it.is_empty())
                    .ok_or("expected a term")?,
            )
        };
        match self.eat("=>") {
            true => Ok(Term::Tuple(vec![term, self.term(depth + 1)?])),
            false => Ok(term),
        }
    }

    fn items(&mut self, end: &str, depth: usize) -> Result<Vec<Term>, String> {
        let mut items = Vec::new();
        while !self.eat(end) {
            items.push(self.term(depth + 1)?);
            if !self.eat(",") {
                self.expect(end)?;
                break;
            }
        }
        Ok(items)
    }

    /// The text up to the closing quote.
    fn quoted(&mut self, quote: char) -> Result<String, String> {
        let (mut characters, mut text) = (self.0.chars(), String::new());
        while let Some(character) = characters.next() {
            match character {
                '\\' => text.extend(
                    characters
                        .next()
                        .map(|escaped| if escaped == 'n' { '\n' } else { escaped }),
                ),
                _ if character == quote => {
                    self.0 = characters.as_str();
                    return Ok(text);
                }
                _ => text.push(character),
            }
        }
        Err(format!("the quote {quote} is not closed"))
    }

    fn expect(&mut self, token: &str) -> Result<(), String> {
        self.eat(token)
            .then_some(())
            .ok_or_else(|| format!("expected {token}"))
    }

    fn eat(&mut self, token: &str) -> bool {
        !self.is_at_end() && self.0.strip_prefix(token).map(|rest| self.0 = rest).is_some()
    }

    /// Skips white space and comments.
    fn is_at_end(&mut self) -> bool {
        self.0 = self.0.trim_start();
        while self.0.starts_with('%') {
            self.0 = self.0.trim_start_matches(|it| it != '\n').trim_start();
        }
        self.0.is_empty()
    }
}
