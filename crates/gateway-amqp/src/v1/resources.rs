//! The requests of management over AMQP: a method and a path, as in HTTP. Each becomes the method of 0-9-1 that does the same.

use amq_protocol::protocol::{exchange, queue};
use amq_protocol::types::{AMQPValue, FieldTable, ShortString};
use quorate_node::Class;
use quorate_node::types::{Binding, Command, Destination};
use quorate_rabbitmq::amqp1::address::{decoded, encoded};
use quorate_rabbitmq::amqp1::{Encoded, Message, from_table, to_table};
use quorate_rabbitmq::table::{as_str, digest as digest_of, field, field_table, json_object};
use quorate_rabbitmq::{arguments, declared};
use serde_amqp::Value;

use super::error::UNAUTHORIZED_ACCESS;
use super::handshake::NODE_NAME;
use crate::error::{Code, Fault, Result};
use crate::topology::{Scope, count};

/// A status and a body.
type Response = (u16, Value);

/// The map in the body of a request.
struct Body(FieldTable);

/// The ends and the key that several bindings may share.
struct Ends {
    source: ShortString,
    is_to_queue: bool,
    destination: ShortString,
    key: ShortString,
}

/// A refusal is a reply too. Only a refused token, or a fault of the connection, is an error.
pub(super) async fn serve(scope: Scope, request: &Message) -> Result<Encoded> {
    let (method, path) = (
        request.subject().unwrap_or_default(),
        request.to().unwrap_or_default(),
    );
    let (status, body) = match respond(&scope, method, path, request).await {
        Ok(response) => response,
        Err(Fault::Refused(refusal)) if refusal.condition != Some(UNAUTHORIZED_ACCESS) => {
            let status = match refusal.code {
                Code::AccessRefused | Code::NotAllowed => 403,
                Code::NotFound if !path.starts_with("/bindings") => 404,
                Code::PreconditionFailed if method == "PUT" => 409,
                Code::ResourceLocked if refusal.is_outage => 503,
                Code::ConnectionForced => 503,
                Code::InternalError => 500,
                _ => 400,
            };
            (status, refusal.text.into())
        }
        Err(fault) => return Err(fault),
    };
    Ok(Encoded::reply(request.id().clone(), status, &body))
}

async fn respond(scope: &Scope, method: &str, path: &str, request: &Message) -> Result<Response> {
    let body = request.body_value().map_err(bad)?;
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
    if !query.is_empty() && (method, path) != ("GET", "/bindings") {
        return Err(bad("only GET /bindings has a query"));
    }
    match (method, &Vec::from_iter(path.splitn(5, '/'))[..]) {
        ("GET", ["", "queues", name]) => get_queue(scope, named(name)?).await,
        ("PUT", ["", "queues", name]) => put_queue(scope, named(name)?, body).await,
        ("DELETE", ["", "queues", name]) => {
            let count = scope
                .delete_queue(scope.named_queue(&named(name)?)?, false, false)
                .await?;
            Ok(removed(count))
        }
        ("DELETE", ["", "queues", name, "messages"]) => Ok(removed(scope.purge_queue(&named(name)?).await?)),
        ("PUT", ["", "exchanges", name]) => put_exchange(scope, name, body).await,
        ("DELETE", ["", "exchanges", name]) => {
            scope.delete_exchange(&segment(name)?, false).await?;
            Ok(done())
        }
        ("POST", ["", "bindings"]) => post_binding(scope, body).await,
        ("GET", ["", "bindings"]) => get_bindings(scope, &Ends::parse(&query.replace('+', " "), '&')?).await,
        ("DELETE", ["", "bindings", location]) => delete_binding(scope, location).await,
        ("PUT", ["", "auth", "tokens"]) => put_token(scope, &body).await,
        _ => Err(bad(
            "expected a method in subject, and in to a path under /queues, /exchanges, /bindings or /auth/tokens",
        )),
    }
}

async fn get_queue(scope: &Scope, queue: ShortString) -> Result<Response> {
    let declare = queue::Declare {
        queue,
        passive: true,
        ..queue::Declare::default()
    };
    let declared = match scope.declare_queue(&declare).await {
        // Unlike a passive declare, it also describes the exclusive queue of another connection.
        Err(Fault::Refused(refusal)) if refusal.code == Code::ResourceLocked && !refusal.is_outage => {
            let counts = scope
                .handle
                .known_queue_counts(&scope.named_queue(&declare.queue)?)
                .await?;
            queue::DeclareOk {
                queue: declare.queue,
                message_count: count(counts.ready),
                consumer_count: count(counts.consumers),
            }
        }
        declared => declared?.0,
    };
    Ok((200, describe(scope, &declared)?))
}

async fn put_queue(scope: &Scope, queue: ShortString, body: Value) -> Result<Response> {
    let body = Body::of(body, &["durable", "exclusive", "auto_delete", "arguments"])?;
    let declare = queue::Declare {
        queue,
        durable: body.flag("durable", true)?,
        exclusive: body.flag("exclusive", false)?,
        auto_delete: body.flag("auto_delete", false)?,
        arguments: body.arguments()?,
        ..queue::Declare::default()
    };
    let (declared, is_new) = scope.declare_queue(&declare).await?;
    Ok((if is_new { 201 } else { 200 }, describe(scope, &declared)?))
}

fn describe(scope: &Scope, declared: &queue::DeclareOk) -> Result<Value> {
    let name = scope.handle.queue_name(declared.queue.as_str())?;
    let description = scope.handle.queue_settings(&name, |settings| {
        let (kind, mut arguments) = (
            settings.type_of_queue().name(),
            declared::queue_arguments(settings),
        );
        arguments.insert("x-queue-type".to_owned(), kind.into());
        map([
            ("name", name.as_str().into()),
            ("vhost", name.vhost().into()),
            ("type", kind.into()),
            ("durable", (!settings.transient).into()),
            ("auto_delete", settings.auto_delete.into()),
            ("exclusive", settings.owner.is_some().into()),
            ("arguments", from_table(&field_table(&arguments))),
            ("leader", NODE_NAME.into()),
            ("replicas", Value::Array(vec![NODE_NAME.into()].into())),
            ("message_count", Value::Ulong(declared.message_count.into())),
            ("consumer_count", Value::Uint(declared.consumer_count)),
        ])
    });
    description
        .ok_or_else(|| Code::NotFound.because(format_args!("no queue '{name}' in vhost '{}'", name.vhost())))
}

async fn put_exchange(scope: &Scope, name: &str, body: Value) -> Result<Response> {
    let body = Body::of(body, &["type", "durable", "auto_delete", "internal", "arguments"])?;
    let declare = exchange::Declare {
        exchange: segment(name)?,
        kind: body.text("type")?.unwrap_or_else(|| "direct".into()),
        durable: body.flag("durable", true)?,
        auto_delete: body.flag("auto_delete", false)?,
        internal: body.flag("internal", false)?,
        arguments: body.arguments()?,
        ..exchange::Declare::default()
    };
    arguments::exchange_kind(declare.kind.as_str(), &declare.arguments).map_err(|invalid| bad(invalid.0))?;
    scope.declare_exchange(&declare).await?;
    Ok(done())
}

async fn post_binding(scope: &Scope, body: Value) -> Result<Response> {
    let body = Body::of(
        body,
        &[
            "source",
            "destination_queue",
            "destination_exchange",
            "binding_key",
            "arguments",
        ],
    )?;
    let [source, queue, exchange, key] = [
        "source",
        "destination_queue",
        "destination_exchange",
        "binding_key",
    ]
    .map(|name| body.text(name));
    let ends = Ends::new(source?, queue?, exchange?, key?)?;
    ends.change(scope, Command::Bind, &body.arguments()?).await
}

async fn get_bindings(scope: &Scope, ends: &Ends) -> Result<Response> {
    let (long_name, short_name) = if ends.is_to_queue {
        ("destination_queue", "dstq")
    } else {
        ("destination_exchange", "dste")
    };
    let [source, destination, key] = [&ends.source, &ends.destination, &ends.key].map(ShortString::as_str);
    let prefix = format!(
        "/bindings/src={};{short_name}={};key={}",
        encoded(source),
        encoded(destination),
        encoded(key)
    );
    let bindings = ends.arguments(scope).await?.into_iter().map(|arguments| {
        map([
            ("source", source.into()),
            (long_name, destination.into()),
            ("binding_key", key.into()),
            ("arguments", from_table(&arguments)),
            ("location", format!("{prefix};args={}", digest(&arguments)).into()),
        ])
    });
    Ok((200, Value::List(bindings.collect())))
}

/// Clients write the location of a binding without arguments themselves.
async fn delete_binding(scope: &Scope, location: &str) -> Result<Response> {
    let (ends, wanted) = location
        .rsplit_once(";args=")
        .ok_or_else(|| bad("the location of a binding ends with ;args="))?;
    let ends = Ends::parse(ends, ';')?;
    let arguments = match wanted {
        "" => Some(FieldTable::default()),
        _ => ends
            .arguments(scope)
            .await?
            .into_iter()
            .find(|arguments| digest(arguments) == wanted),
    };
    match arguments {
        Some(arguments) => ends.change(scope, Command::Unbind, &arguments).await,
        None => Ok(done()),
    }
}

/// A refused token closes the connection.
async fn put_token(scope: &Scope, body: &Value) -> Result<Response> {
    let token = match body {
        Value::Binary(token) => token.as_slice(),
        Value::String(token) => token.as_bytes(),
        _ => return Err(bad("the body is the token, as a binary")),
    };
    Box::pin(scope.handle.renew(token)).await?;
    Ok(done())
}

impl Body {
    /// Refuses a key that is not known, because its setting would be ignored.
    fn of(body: Value, known: &[&str]) -> Result<Self> {
        let table = match body {
            Value::Map(entries) => to_table(entries.iter()),
            Value::Null => FieldTable::default(),
            _ => return Err(bad("the body is not a map")),
        };
        match table
            .into_iter()
            .find(|(name, _)| !known.contains(&name.as_str()))
        {
            Some((name, _)) => Err(bad(format_args!(
                "the body has the key {name}, which is not one of {}",
                known.join(", ")
            ))),
            None => Ok(Self(table)),
        }
    }

    fn get<T>(
        &self,
        name: &str,
        expected: &str,
        read: impl FnOnce(&AMQPValue) -> Option<T>,
    ) -> Result<Option<T>> {
        let value = field(&self.0, name).filter(|value| **value != AMQPValue::Void);
        value
            .map(|value| read(value).ok_or_else(|| bad(format_args!("{name} must be {expected}"))))
            .transpose()
    }

    fn flag(&self, name: &str, default: bool) -> Result<bool> {
        Ok(self
            .get(name, "true or false", AMQPValue::as_bool)?
            .unwrap_or(default))
    }

    fn text(&self, name: &str) -> Result<Option<ShortString>> {
        self.get(name, "a string of at most 255 bytes", |value| {
            short_string(as_str(value)?)
        })
    }

    fn arguments(&self) -> Result<FieldTable> {
        let arguments = self.get("arguments", "a map", |value| value.as_field_table().cloned())?;
        Ok(arguments.unwrap_or_default())
    }
}

impl Ends {
    fn new(
        source: Option<ShortString>,
        queue: Option<ShortString>,
        exchange: Option<ShortString>,
        key: Option<ShortString>,
    ) -> Result<Self> {
        let is_to_queue = queue.is_some();
        match (source, queue.xor(exchange)) {
            (Some(source), Some(destination)) => Ok(Self {
                source,
                is_to_queue,
                destination,
                key: key.unwrap_or_default(),
            }),
            _ => Err(bad(
                "a binding has a source, and either a queue or an exchange as its destination",
            )),
        }
    }

    /// Parses `src=X`, `dstq=Q` or `dste=X`, and `key=K`.
    fn parse(text: &str, separator: char) -> Result<Self> {
        let [source, queue, exchange, key] = ["src=", "dstq=", "dste=", "key="].map(|prefix| {
            text.split(separator)
                .find_map(|part| part.strip_prefix(prefix))
                .map(segment)
                .transpose()
        });
        Self::new(source?, queue?, exchange?, key?)
    }

    fn destination(&self, scope: &Scope) -> Result<Destination> {
        Ok(match self.is_to_queue {
            true => Destination::Queue(scope.named_queue(&self.destination)?),
            false => Destination::Exchange(scope.named_exchange(&self.destination)?),
        })
    }

    async fn change(
        &self,
        scope: &Scope,
        command: fn(Binding) -> Command,
        arguments: &FieldTable,
    ) -> Result<Response> {
        scope
            .bind(
                command,
                &self.source,
                self.destination(scope)?,
                &self.key,
                arguments,
            )
            .await?;
        Ok(done())
    }

    /// The arguments of each of their bindings.
    async fn arguments(&self, scope: &Scope) -> Result<Vec<FieldTable>> {
        let (source, destination) = (scope.named_exchange(&self.source)?, self.destination(scope)?);
        scope.handle.catch_up().await?;
        let exchange = match scope.handle.broker().exchange(&source).await {
            Err(error) if error.reason().class() == Class::NotFound => return Ok(Vec::new()),
            found => found?.1,
        };
        let own = (exchange.bindings.iter())
            .filter(|binding| binding.destination == destination && binding.routing_key == self.key.as_str());
        let arguments = own.map(|binding| {
            let stored = exchange.binding_arguments.get(binding).map(AsRef::as_ref);
            declared::binding_table(binding, exchange.kind, stored)
        });
        Ok(arguments.collect())
    }
}

/// Tells apart the bindings with the same ends and key. Empty without arguments.
fn digest(arguments: &FieldTable) -> String {
    match arguments.inner().is_empty() {
        true => String::new(),
        false => digest_of(
            serde_json::Value::from(json_object(arguments))
                .to_string()
                .as_bytes(),
        ),
    }
}

fn segment(text: &str) -> Result<ShortString> {
    let name = decoded(text).as_deref().and_then(short_string);
    name.ok_or_else(|| bad("a name or a key is percent-encoded UTF-8 of at most 255 bytes"))
}

/// The name of a queue. The broker does not make one up.
fn named(text: &str) -> Result<ShortString> {
    let name = segment(text)?;
    match name.as_str().is_empty() || name.as_str().contains(['\r', '\n']) {
        true => Err(bad("the name of a queue is not empty, and has no line break")),
        false => Ok(name),
    }
}

fn short_string(text: &str) -> Option<ShortString> {
    (text.len() <= u8::MAX.into()).then(|| text.into())
}

fn map<const N: usize>(entries: [(&str, Value); N]) -> Value {
    Value::Map(
        entries
            .into_iter()
            .map(|(name, value)| (name.into(), value))
            .collect(),
    )
}

fn removed(count: u32) -> Response {
    (200, map([("message_count", Value::Ulong(count.into()))]))
}

fn done() -> Response {
    (204, Value::Null)
}

fn bad(problem: impl std::fmt::Display) -> Fault {
    Code::SyntaxError.because(problem)
}
