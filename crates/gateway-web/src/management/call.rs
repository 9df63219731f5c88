//! A request: its caller, its path parameters, and the fields of its body.

use std::collections::BTreeMap;
use std::fmt::Display;

use axum::extract::{FromRequest as _, Request};
use axum::http::Method;
use axum::http::request::Parts;
use bytes::Bytes;
use quorate_node::Broker;
use quorate_node::types::{ExchangeName, METADATA_BYTES_MAX, QueueName, UserName, VhostName};
use quorate_rabbitmq::exchanges;
use serde_json::{Map, Value};

use super::answer::not_found;
use super::routes::Parameters;
use crate::caller::{Visitor, existing_vhost};
use crate::input::{Input, Raw, query_pairs, reserve_query};
use crate::problem::{Problem, Result};

pub(super) type Object = Map<String, Value>;

pub(super) struct Call {
    pub(super) visitor: Visitor,
    /// Acts for the caller, whether or not this node leads.
    pub(super) broker: Broker,
    pub(super) head: Parts,
    pub(super) query: BTreeMap<String, String>,
    pub(super) body: Object,
    /// The body of an import, unparsed: a definitions file may have more fields than other requests.
    pub(super) file: Bytes,
    parameters: Parameters,
}

impl Call {
    /// Logs in before it reads the body.
    pub(super) async fn new(visitor: Visitor, parameters: Parameters, request: Request) -> Result<Self> {
        let broker = visitor.logged_in().await?.on_any_node();
        let (head, body) = request.into_parts();
        reserve_query(&head).await?;
        let query = query_pairs(&head.uri).collect::<Result<Vec<_>>>()?;
        if head.method == Method::DELETE {
            check_conditions(head.uri.path(), &query)?;
        }
        let request = Request::from_parts(head.clone(), body);
        let (body, file): (Option<Object>, _) = match head.uri.path().starts_with("/api/definitions") {
            true => (None, Raw::from_request(request, &()).await?.0),
            false => (Input::from_request(request, &()).await?.0, Bytes::new()),
        };
        Ok(Self {
            visitor,
            broker,
            head,
            query: query.into_iter().collect(),
            body: body.unwrap_or_default(),
            file,
            parameters,
        })
    }

    pub(super) fn is_delete(&self) -> bool {
        self.head.method == Method::DELETE
    }

    /// Whether a query parameter is `true`, in any case.
    pub(super) fn asks(&self, name: &str) -> bool {
        self.query
            .get(name)
            .is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    /// Whether the route has this path parameter.
    pub(super) fn has(&self, name: &str) -> bool {
        self.parameters.contains_key(name)
    }

    /// A path parameter. Empty if the route has none of this name.
    pub(super) fn parameter(&self, name: &str) -> &str {
        self.parameters.get(name).map_or("", String::as_str)
    }

    /// Whether the path parameter has this value, or the route has no such parameter.
    pub(super) fn selects(&self, name: &str, value: &str) -> bool {
        self.parameters.get(name).is_none_or(|given| given == value)
    }

    /// The path's vhost, which must exist and be open to the caller.
    pub(super) async fn vhost(&self) -> Result<VhostName> {
        VhostName::new(self.parameter("vhost"))
            .map_err(|error| self.invalid_name(format_args!("vhost: {error}")))?;
        existing_vhost(&self.broker, self.parameter("vhost")).await
    }

    /// [`vhost`](Self::vhost), if the route has one.
    pub(super) async fn optional_vhost(&self) -> Result<Option<VhostName>> {
        Ok(if self.has("vhost") {
            Some(self.vhost().await?)
        } else {
            None
        })
    }

    pub(super) fn queue(&self, vhost: &VhostName) -> Result<QueueName> {
        QueueName::in_vhost(vhost, self.parameter("queue")).map_err(|error| self.invalid_name(error))
    }

    pub(super) fn exchange(&self, vhost: &VhostName) -> Result<ExchangeName> {
        exchanges::name(vhost, self.parameter("exchange")).map_err(|invalid| self.invalid_name(invalid.0))
    }

    pub(super) fn user(&self) -> Result<UserName> {
        UserName::new(self.parameter("user")).map_err(|error| self.invalid_name(error))
    }

    /// Nothing has an invalid name, so only a request that would create it is malformed.
    pub(super) fn invalid_name(&self, error: impl Display) -> Problem {
        match self.head.method {
            Method::PUT | Method::POST => Problem::invalid(error),
            _ => not_found(),
        }
    }

    pub(super) fn text(&self, name: &str) -> Result<Option<&str>> {
        self.field(name, "a string", Value::as_str)
    }

    pub(super) fn required_text(&self, name: &str) -> Result<&str> {
        self.text(name)?.ok_or_else(|| missing(name))
    }

    /// rabbitmqadmin v1 sends booleans and integers as strings.
    pub(super) fn flag(&self, name: &str) -> Result<Option<bool>> {
        self.field(name, "true or false", |value| {
            value
                .as_bool()
                .or_else(|| value.as_str()?.to_lowercase().parse().ok())
        })
    }

    pub(super) fn integer(&self, name: &str) -> Result<Option<i64>> {
        self.field(name, "an integer", |value| {
            value.as_i64().or_else(|| value.as_str()?.parse().ok())
        })
    }

    /// Empty if it is missing. Erlang and PHP write an empty object as `[]`.
    pub(super) fn object(&self, name: &str) -> Result<Object> {
        let object = self.field(name, "an object", |value| match value {
            Value::Array(items) if items.is_empty() => Some(Object::new()),
            value => value.as_object().cloned(),
        });
        Ok(object?.unwrap_or_default())
    }

    /// A list of strings, or one string with commas.
    pub(super) fn names(&self, name: &str) -> Result<Option<Vec<String>>> {
        self.field(name, "a list of strings", |value| {
            let names: Vec<&str> = match value {
                Value::String(joined) => joined.split(',').map(str::trim).collect(),
                list => list
                    .as_array()?
                    .iter()
                    .map(Value::as_str)
                    .collect::<Option<_>>()?,
            };
            Some(
                names
                    .into_iter()
                    .filter(|name| !name.is_empty())
                    // So many are refused in any case.
                    .take(METADATA_BYTES_MAX + 1)
                    .map(str::to_owned)
                    .collect(),
            )
        })
    }

    fn field<'a, T>(
        &'a self,
        name: &str,
        expected: &str,
        read: fn(&'a Value) -> Option<T>,
    ) -> Result<Option<T>> {
        let wrong = || Problem::invalid(format_args!("the field '{name}' must be {expected}"));
        let given = self.body.get(name).filter(|value| !value.is_null());
        given.map(|value| read(value).ok_or_else(wrong)).transpose()
    }
}

pub(super) fn missing(name: &str) -> Problem {
    Problem::invalid(format_args!("the field '{name}' is missing"))
}

/// RabbitMQ ignores a misspelt condition, and then deletes more than was asked.
fn check_conditions(path: &str, query: &[(String, String)]) -> Result<()> {
    let known: &[&str] = match path.trim_matches('/').split('/').collect::<Vec<_>>()[..] {
        [_, "queues", _, _] => &["if-empty", "if-unused"],
        [_, "exchanges", _, _] => &["if-unused"],
        _ => &[],
    };
    for (name, value) in query {
        if !known.contains(&name.as_str()) {
            return Err(Problem::invalid(format_args!(
                "unknown parameter `{name}`; this operation takes {known:?}"
            )));
        }
        if !matches!(value.as_str(), "true" | "false") {
            return Err(Problem::invalid(format_args!(
                "write {name}=true or {name}=false"
            )));
        }
    }
    Ok(())
}
