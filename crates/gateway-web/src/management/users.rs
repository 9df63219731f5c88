//! Users.

use quorate_node::Reason;
use quorate_node::access::{exported_password_hash, imported_password_hash};
use quorate_node::broker::AccessView;
use quorate_node::types::{QuotaOwner, Role, Secret, User, UserName};
use quorate_rabbitmq::limits::{named, set};
use serde_json::{Value, json};

use super::answer::{Answer, done, not_found, stored};
use super::call::missing;
use super::{Call, limits};
use crate::problem::{Problem, Result};

const ALGORITHMS: [&str; 2] = ["rabbit_password_hashing_sha256", "rabbit_password_hashing_sha512"];
/// Most users in one bulk delete. Each takes a round of consensus.
const BULK_MAX: usize = 1_000;

pub(super) async fn whoami(call: &Call) -> Answer {
    let anonymous = ("guest".to_owned(), Vec::new(), true);
    let (name, mut tags, is_stored) =
        (call.broker.identity()).map_or(anonymous, |it| (it.name, it.tags, it.is_stored));
    // Without authentication, every caller has an administrator's rights.
    if tags.is_empty() && call.broker.has_role(Role::Admin) {
        tags.push("administrator".to_owned());
    }
    call.show(json!({ "name": name, "tags": tags, "is_internal_user": is_stored }))
}

pub(super) async fn get(call: &Call) -> Answer {
    call.show_or_list("user", users(&selected(call).await?)).await
}

pub(super) async fn without_permissions(call: &Call) -> Answer {
    let mut access = selected(call).await?;
    access.users.retain(|_, user| user.permissions.is_empty());
    call.list(users(&access)).await
}

pub(super) async fn put(call: &Call) -> Answer {
    let (name, tags) = (call.user()?, call.names("tags")?.ok_or_else(|| missing("tags"))?);
    let hash = match (call.text("password")?, call.text("password_hash")?) {
        (None, None) => None,
        (None | Some(""), None | Some("")) => Some(Secret(String::new())),
        (Some(password), None | Some("")) => {
            Some(call.broker.password_hash(&name, password.as_bytes()).await?)
        }
        (None | Some(""), Some(hash)) => {
            // Tools often omit or misname the algorithm. The length of a hash determines it.
            let mut algorithms = call.text("hashing_algorithm")?.into_iter().chain(ALGORITHMS);
            let hash = algorithms.find_map(|algorithm| imported_password_hash(algorithm, hash));
            Some(hash.ok_or_else(|| {
                Problem::invalid("password_hash must be a salted SHA-256 or SHA-512 hash in base64")
            })?)
        }
        _ => return Err(Problem::invalid("give password or password_hash, not both")),
    };
    let (owner, given) = (QuotaOwner::User(name.clone()), call.object("limits")?);
    let mut quota = None;
    if !given.is_empty() {
        let mut known = call.broker.access().await?.1.quotas;
        let quota = quota.insert(known.remove(&owner).unwrap_or_default());
        for (name, value) in &given {
            set(named, &owner, quota, name, Some(value))?;
        }
    }
    let (_, is_new) = call.broker.put_user(name, hash, tags).await?;
    if let Some(quota) = quota {
        let limited = call.broker.set_quota(None, owner.clone(), quota).await;
        limited.map_err(|error| Problem::from(error).after("stored", &[owner.to_string()]))?;
    }
    stored(is_new)
}

pub(super) async fn delete(call: &Call) -> Answer {
    call.broker.delete_user(None, call.user()?).await?;
    done()
}

pub(super) async fn bulk_delete(call: &Call) -> Answer {
    let names = call.names("users")?.ok_or_else(|| missing("users"))?;
    if names.len() > BULK_MAX {
        return Err(Problem::invalid(format_args!("users: at most {BULK_MAX}")));
    }
    let mut deleted = Vec::new();
    let names = names.iter().filter_map(|name| UserName::new(name).ok());
    for name in names.filter(|name| !call.broker.is_protected(name)) {
        match call.broker.delete_user(None, name.clone()).await {
            Ok(_) => deleted.push(name.to_string()),
            Err(error) if error.reason() == Reason::UserNotFound => {}
            Err(error) => return Err(Problem::from(error).after("deleted", &deleted)),
        }
    }
    done()
}

/// Users and quotas, without the users other than the path's. The path's user and vhost must exist.
pub(super) async fn selected(call: &Call) -> Result<AccessView> {
    let (_, mut access) = call.broker.access().await?;
    call.optional_vhost().await?;
    access.users.retain(|name, _| call.selects("user", name.as_str()));
    if call.has("user") && access.users.is_empty() {
        return Err(not_found());
    }
    Ok(access)
}

fn users(access: &AccessView) -> Vec<Value> {
    let json = |name: &UserName, user: &User| {
        let (algorithm, hash) = user.password_hash.as_ref().map(exported_password_hash).unzip();
        json!({
            "name": name.as_str(),
            "tags": user.all_tags(),
            "password_hash": hash.unwrap_or_default(),
            "hashing_algorithm": algorithm.unwrap_or(ALGORITHMS[0]),
            "limits": limits::json(access, &QuotaOwner::User(name.clone())),
        })
    };
    access.users.iter().map(|(name, user)| json(name, user)).collect()
}
