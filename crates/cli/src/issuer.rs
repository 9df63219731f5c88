//! `quorate issuer …`

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use quorate_client::{IssuerSettings, KEY_FETCH_TIMEOUT, TokenRights};
use quorate_json::{ClaimMapped, IssuerRemoved, IssuerSet};

use crate::exit::{Class, Failure};
use crate::input;
use crate::options::{Context, Options};
use crate::table::Align;
use crate::timestamp::timestamp_text;

/// Of a key or a token. It is far above the broker's limits.
const FILE_BYTES_MAX: usize = 512 << 10;

const ADD_EXAMPLES: &str = "Examples:
  quorate issuer add corp --url https://id.example.com --audience rabbitmq
  quorate issuer add ci --key main=signing.pem --audience quorate";

/// Arguments of `issuer`.
#[derive(Debug, Args)]
pub struct IssuerArgs {
    #[command(flatten)]
    pub(crate) options: Options,
    #[command(subcommand)]
    command: IssuerCommand,
}

#[derive(Debug, Subcommand)]
enum IssuerCommand {
    /// Accept the tokens of an identity provider as logins. The exit code is 1 if its keys cannot be fetched
    #[command(after_help = ADD_EXAMPLES)]
    Add(Box<AddArgs>),
    /// List the issuers, with their keys and mappings
    #[command(after_help = "Example:\n  quorate issuer list")]
    List,
    /// Remove an issuer, and close the connections that logged in with its tokens
    #[command(after_help = "Example:\n  quorate issuer remove corp", alias = "delete")]
    Remove {
        /// Name of the issuer
        name: String,
    },
    /// Let the tokens with a claim log in as a stored user, whatever their scopes
    #[command(
        after_help = "Example:\n  quorate issuer map k8s --claim sub=system:serviceaccount:shop:worker --as worker"
    )]
    Map {
        #[command(flatten)]
        claim: ClaimArgs,
        /// The stored user
        #[arg(long = "as", value_name = "USER", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        stored_user: String,
    },
    /// Remove a mapping, and close the connections that logged in by it
    #[command(
        after_help = "Example:\n  quorate issuer unmap k8s --claim sub=system:serviceaccount:shop:worker"
    )]
    Unmap(ClaimArgs),
    /// Show what a token may do, or why it is refused. The exit code is 1 if it is refused
    #[command(after_help = "Example:\n  quorate issuer explain token.txt")]
    Explain {
        /// File with the token; - is standard input
        #[arg(default_value = "-")]
        file: PathBuf,
    },
}

#[derive(Debug, Args)]
struct ClaimArgs {
    /// Name of the issuer
    name: String,
    /// The claim has this value, or is a list with it. Dots lead into nested claims
    #[arg(long, value_name = "CLAIM=VALUE", value_parser = pair)]
    claim: (String, String),
}

#[derive(Debug, Args)]
struct AddArgs {
    /// Name of the issuer. Its subjects are shown as NAME:SUBJECT
    name: String,
    /// The claim iss of its tokens. Its keys are discovered there
    #[arg(long)]
    url: Option<String>,
    /// Value that the claim aud must have
    #[arg(long)]
    audience: String,
    /// Give an issuer of this name these settings in place of all its present ones
    #[arg(long)]
    replace: bool,
    /// Address of its keys, in place of the discovered one
    #[arg(long, value_name = "URL")]
    jwks_url: Option<String>,
    /// File on each node with the CAs of the provider [default: the system's]
    #[arg(long, value_name = "FILE")]
    ca_file: Option<String>,
    /// File on each node with a token of this issuer, which is sent with each fetch of the keys
    #[arg(long, value_name = "FILE")]
    bearer_file: Option<String>,
    /// A public key or certificate in PEM, for tokens with this kid. Can be repeated
    #[arg(long = "key", value_name = "ID=FILE", value_parser = pair)]
    keys: Vec<(String, String)>,
    /// Key for tokens without a kid [default: try all]
    #[arg(long, value_name = "ID")]
    default_key: Option<String>,
    /// Accept only this algorithm, such as RS256. Can be repeated
    #[arg(long = "algorithm", value_name = "NAME", value_delimiter = ',')]
    algorithms: Vec<String>,
    /// Do not check the claim aud. Tokens for other services then log in too
    #[arg(long)]
    ignore_audience: bool,
    /// Only scopes with this prefix count [default: the audience and a dot]
    #[arg(long, value_name = "TEXT")]
    scope_prefix: Option<String>,
    /// Also read scopes from this claim, such as realm_access.roles. Can be repeated
    #[arg(long = "scope-claim", value_name = "CLAIM")]
    scope_claims: Vec<String>,
    /// A role or a group in the token that stands for these scopes, separated by spaces. Can be repeated
    #[arg(long = "scope-alias", value_name = "NAME=SCOPES")]
    scope_aliases: Vec<String>,
    /// Take the subject's name from this claim before sub and client_id. Can be repeated
    #[arg(long = "name-claim", value_name = "CLAIM")]
    name_claims: Vec<String>,
    /// Keep a connection open after its token has expired, for clients that cannot renew it
    #[arg(long)]
    check_at_login_only: bool,
    /// Let the dashboard sign in through the provider, as this public client
    #[arg(long, value_name = "ID")]
    dashboard_client_id: Option<String>,
    /// A parameter of the dashboard's requests to the provider, such as scope. Can be repeated
    #[arg(long = "dashboard-parameter", value_name = "NAME=VALUE", value_parser = pair)]
    dashboard_parameters: Vec<(String, String)>,
}

pub(crate) async fn run(args: IssuerArgs, context: &Context) -> Result<(), Failure> {
    let Context { client, output, .. } = context;
    let (ClaimArgs { name, claim }, user) = match args.command {
        IssuerCommand::Add(args) => return add(*args, context).await,
        IssuerCommand::List => return list(context).await,
        IssuerCommand::Explain { file } => return explain(&file, context).await,
        IssuerCommand::Remove { name } => {
            let position = client.delete_issuer(&name).await?;
            let removed = IssuerRemoved {
                position,
                issuer: name,
            };
            return output.show(|| &removed, || format!("issuer {} removed\n", removed.issuer));
        }
        IssuerCommand::Map { claim, stored_user } => (claim, Some(stored_user)),
        IssuerCommand::Unmap(claim) => (claim, None),
    };
    let (claim, value) = claim;
    let position = client
        .map_issuer_claim(&name, &claim, &value, user.as_deref())
        .await?;
    let text = match &user {
        Some(user) => format!("tokens of {name} with {claim}={value} log in as {user}\n"),
        None => format!("mapping of {claim}={value} removed from {name}\n"),
    };
    output.show(
        || ClaimMapped {
            position,
            issuer: name,
            claim,
            value,
            user,
        },
        || text,
    )
}

async fn add(args: AddArgs, context: &Context) -> Result<(), Failure> {
    let (client, output) = (context.patient_client(KEY_FETCH_TIMEOUT), &context.output);
    let needs_fetch = args.keys.is_empty();
    let mut settings = IssuerSettings::default();
    for (id, file) in args.keys {
        let pem = input::read_text(Path::new(&file), FILE_BYTES_MAX)?;
        if pem.contains("PRIVATE KEY") {
            return Err(Failure::Usage(format!(
                "{file} has a private key; `openssl pkey -pubout` writes the public one"
            )));
        }
        settings.keys.insert(id, pem);
    }
    settings.url = args.url.unwrap_or_default();
    settings.jwks_url = args.jwks_url.unwrap_or_default();
    settings.ca_file = args.ca_file.unwrap_or_default();
    settings.bearer_file = args.bearer_file.unwrap_or_default();
    settings.default_key = args.default_key.unwrap_or_default();
    settings.algorithms = args.algorithms;
    settings.audience = args.audience;
    settings.ignore_audience = args.ignore_audience;
    settings.scope_prefix = args.scope_prefix;
    settings.scope_claims = args.scope_claims;
    let default_prefix = format!("{}.", settings.audience);
    let prefix = settings.scope_prefix.as_ref().unwrap_or(&default_prefix);
    for text in &args.scope_aliases {
        let (name, scopes) = alias(text, prefix)
            .ok_or_else(|| Failure::Usage(format!("--scope-alias {text}: expected NAME=SCOPES")))?;
        settings.scope_aliases.insert(name.to_owned(), scopes.to_owned());
    }
    settings.name_claims = args.name_claims;
    settings.check_at_login_only = args.check_at_login_only;
    settings.dashboard_client_id = args.dashboard_client_id.unwrap_or_default();
    settings.dashboard_parameters = args.dashboard_parameters.into_iter().collect();
    let name = args.name;
    let commit = client.set_issuer(&name, settings, args.replace).await?;
    let set = IssuerSet::read(&client, commit, name.clone()).await;
    if client
        .describe_access()
        .await
        .is_ok_and(|access| !access.auth_enabled)
    {
        note!(
            "authentication is not enabled, so every client may still do everything; see `quorate auth enable`"
        );
    }
    let keys = set
        .key_ids
        .as_ref()
        .map(|ids| keys_text(ids, set.fetch_error.as_deref()));
    let keys = keys.as_deref().unwrap_or("unknown");
    output.show(|| &set, || format!("issuer {name} set; keys: {keys}\n"))?;
    let (class, problem) = match set.key_ids {
        _ if !needs_fetch => return Ok(()),
        None => (
            Class::Unknown,
            "its keys are unknown; see `quorate issuer list`".to_owned(),
        ),
        Some(key_ids) => match (set.fetch_error, key_ids.is_empty()) {
            (None, false) => return Ok(()),
            (Some(why), false) => (Class::Refused, format!("it has only its earlier keys: {why}")),
            (why, true) => {
                let why = why.as_deref().unwrap_or("the provider has not answered yet");
                (
                    Class::Refused,
                    format!("none of its tokens logs in until its keys can be fetched: {why}"),
                )
            }
        },
    };
    let message = format!("issuer {name} is stored, but {problem}");
    Err(Failure::Partly { class, message })
}

async fn list(Context { client, output, .. }: &Context) -> Result<(), Failure> {
    let issuers = client.list_issuers().await?;
    let columns = ["ISSUER", "URL", "AUDIENCE", "KEYS"].map(|name| (name, Align::Left));
    output.list(&issuers, Clone::clone, columns, |issuer| {
        let IssuerSettings {
            url,
            jwks_url,
            audience,
            ..
        } = &issuer.settings;
        let url = if url.is_empty() { jwks_url } else { url };
        [
            issuer.name.clone(),
            url.clone(),
            audience.clone(),
            keys_text(&issuer.key_ids, issuer.fetch_error.as_deref()),
        ]
    })?;
    if let Some(issuer) = issuers.iter().find(|it| it.excludes_stored_logins) {
        note!(
            "stored users cannot log in: the auth_backends that configure {} lack internal",
            issuer.name
        );
    }
    let mappings = issuers
        .iter()
        .flat_map(|issuer| issuer.mappings.iter().map(|mapping| (&issuer.name, mapping)));
    let rows = Vec::from_iter(mappings.map(|(name, it)| {
        [
            name.clone(),
            format!("{}={}", it.claim, it.value),
            it.user.clone(),
        ]
    }));
    if rows.is_empty() || output.is_json() {
        return Ok(());
    }
    output.text("\n")?;
    let columns = ["ISSUER", "CLAIM", "USER"].map(|name| (name, Align::Left));
    output.list(&rows, Clone::clone, columns, Clone::clone)
}

fn keys_text(key_ids: &[String], fetch_error: Option<&str>) -> String {
    let count = key_ids.len();
    match fetch_error {
        Some(error) => format!("{count}, and the last fetch failed: {error}"),
        None if count == 0 => "0, because the provider has not answered yet".to_owned(),
        None => count.to_string(),
    }
}

async fn explain(file: &Path, context: &Context) -> Result<(), Failure> {
    let (client, output) = (context.patient_client(KEY_FETCH_TIMEOUT), &context.output);
    // The error of a missing file would quote the token.
    if file.to_string_lossy().starts_with("eyJ") && !file.exists() {
        return Err(Failure::Usage(
            "give the token on standard input, or the name of its file".to_owned(),
        ));
    }
    let text = input::read_text(file, FILE_BYTES_MAX)?;
    // It may have been copied from a header, or be wrapped.
    let words = text
        .split_whitespace()
        .filter(|word| !word.eq_ignore_ascii_case("bearer"));
    let joined = String::from_iter(words);
    let token = joined.trim_matches('"');
    if token != text.trim() {
        note!(
            "quorate: line breaks, quotes and the word Bearer were left out; a login takes only the token itself"
        );
    }
    let token = client.explain_token(token).await?;
    let token = token.map_err(|why| Failure::Partly {
        class: Class::Refused,
        message: format!("the token is refused: {why}"),
    })?;
    output.show(|| &token, || summary(&token))?;
    if output.is_json() || token.rules.is_empty() {
        return Ok(());
    }
    output.text("\n")?;
    let columns = ["PERMISSION", "VHOST", "NAME", "ROUTING KEY"].map(|name| (name, Align::Left));
    output.list(&token.rules, Clone::clone, columns, |rule| {
        [&rule.permission, &rule.vhost, &rule.name, &rule.routing_key].map(String::clone)
    })
}

fn summary(token: &TokenRights) -> String {
    let mapping = token.mapping.as_ref();
    let is_stored_admin = mapping.is_some() && token.role == quorate_client::Role::Admin;
    let lacks_rules = token.rules.is_empty() && !is_stored_admin;
    let lines = [
        ("issuer", token.issuer.clone()),
        ("user", token.user.clone()),
        (
            "mapped by",
            mapping.map_or_default(|it| format!("{}={}", it.claim, it.value)),
        ),
        ("expires", timestamp_text(token.expires_at_ms)),
        ("role", token.role.as_str().to_owned()),
        ("tags", token.tags.join(" ")),
        // A name may have spaces and commas.
        (
            "ignored scopes",
            token.ignored_scopes.join(&format!("\n{:16}", "")),
        ),
        ("permissions", if lacks_rules { "none" } else { "" }.to_owned()),
    ];
    let mut text = String::new();
    for (name, value) in lines.into_iter().filter(|(_, value)| !value.is_empty()) {
        writeln!(text, "{name:<16}{value}").expect("writing to a String cannot fail");
    }
    text
}

/// Both the name and the scopes may have `=`, so the last one before the first scope separates them.
fn alias<'a>(text: &'a str, prefix: &str) -> Option<(&'a str, &'a str)> {
    let name_bytes_min = text.find('=')?;
    let starts = ["configure", "write", "read", "tag"]
        .map(|kind| text[name_bytes_min..].find(&format!("{prefix}{kind}:")));
    let first_scope = starts
        .into_iter()
        .flatten()
        .min()
        .map_or(text.len(), |start| name_bytes_min + start);
    let separator = text[..first_scope].rfind('=')?;
    Some((text[..separator].trim(), text[separator + 1..].trim()))
}

fn pair(text: &str) -> Result<(String, String), String> {
    let (name, value) = text
        .split_once('=')
        .ok_or("expected two parts with = between them")?;
    Ok((name.trim().to_owned(), value.trim().to_owned()))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_name_and_the_scopes_of_an_alias_may_have_equals_signs() {
        for (name, scopes) in [
            ("ops", "mq.read:*/a=b mq.tag:c"),
            ("CN=Queue Users,OU=x", "mq.read:*/a=b"),
            ("CN=read:all,OU=x", "openid mq.write:*/*"),
            ("mq.tag:old", "mq.tag:new"),
            ("YQ==", ""),
        ] {
            assert_eq!(
                super::alias(&format!("{name}={scopes}"), "mq."),
                Some((name, scopes))
            );
        }
    }
}
