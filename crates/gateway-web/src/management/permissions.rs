//! Permissions and topic permissions.

use quorate_node::types::{ExchangeName, Permissions, TopicPermissions, UserName};
use quorate_rabbitmq::exchanges::{self, shown};
use serde_json::{Value, json};

use super::answer::{Answer, done, not_found, not_found_as_invalid, stored};
use super::{Call, users};
use crate::problem::{Problem, Result};

pub(super) async fn get(call: &Call) -> Answer {
    let found = selected(call).await?;
    match call.has("vhost") {
        true => call.show_or_list("user", found).await,
        false => call.list(found).await,
    }
}

pub(super) async fn put(call: &Call) -> Answer {
    let is_new = selected(call)
        .await
        .map_err(not_found_as_invalid("vhost_or_user_not_found"))?
        .is_empty();
    let permissions = Permissions {
        configure: call.required_text("configure")?.to_owned(),
        write: call.required_text("write")?.to_owned(),
        read: call.required_text("read")?.to_owned(),
    };
    call.broker
        .set_permissions(None, call.user()?, call.vhost().await?, Some(permissions))
        .await?;
    stored(is_new)
}

pub(super) async fn delete(call: &Call) -> Answer {
    selected(call).await?.pop().ok_or_else(not_found)?;
    call.broker
        .set_permissions(None, call.user()?, call.vhost().await?, None)
        .await?;
    done()
}

pub(super) async fn get_topics(call: &Call) -> Answer {
    let found = selected_topics(call).await?;
    if found.is_empty() && call.has("vhost") && call.has("user") {
        return Err(not_found());
    }
    let items = found.iter().map(|(user, exchange, granted)| {
        json!({
            "user": user.as_str(),
            "vhost": exchange.vhost(),
            "exchange": shown(exchange.as_str()),
            "write": granted.write,
            "read": granted.read,
        })
    });
    call.list(items.collect()).await
}

pub(super) async fn put_topic(call: &Call) -> Answer {
    let is_new = selected_topics(call)
        .await
        .map_err(not_found_as_invalid("vhost_or_user_not_found"))?
        .is_empty();
    let exchange = exchanges::name(&call.vhost().await?, call.required_text("exchange")?)?;
    let permissions = TopicPermissions {
        write: call.required_text("write")?.to_owned(),
        read: call.required_text("read")?.to_owned(),
    };
    call.broker
        .set_topic_permissions(None, call.user()?, exchange, Some(permissions))
        .await?;
    stored(is_new)
}

pub(super) async fn delete_topics(call: &Call) -> Answer {
    let found = selected_topics(call).await?;
    found.first().ok_or_else(not_found)?;
    let mut cleared = Vec::new();
    for (user, exchange, _) in found {
        call.broker
            .set_topic_permissions(None, user, exchange.clone(), None)
            .await
            .map_err(|error| Problem::from(error).after("cleared", &cleared))?;
        cleared.push(exchange.as_str().to_owned());
    }
    done()
}

async fn selected(call: &Call) -> Result<Vec<Value>> {
    let mut found = Vec::new();
    for (name, user) in users::selected(call).await?.users {
        for (vhost, granted) in &user.permissions {
            if call.selects("vhost", vhost.as_str()) {
                found.push(json!({
                    "user": name.as_str(),
                    "vhost": vhost.as_str(),
                    "configure": granted.configure,
                    "write": granted.write,
                    "read": granted.read,
                }));
            }
        }
    }
    Ok(found)
}

async fn selected_topics(call: &Call) -> Result<Vec<(UserName, ExchangeName, TopicPermissions)>> {
    let mut found = Vec::new();
    for (name, user) in users::selected(call).await?.users {
        for (exchange, granted) in &user.topic_permissions {
            if call.selects("vhost", exchange.vhost()) && call.selects("exchange", exchange.as_str()) {
                found.push((name.clone(), exchange.clone(), granted.clone()));
            }
        }
    }
    Ok(found)
}
