//! The table of paths under `/api`.

use std::collections::BTreeMap;

use axum::http::{Method, StatusCode};
use futures_util::future::BoxFuture;
use percent_encoding::percent_decode_str;
use quorate_node::Reason;
use quorate_node::admin::Kind;

use super::answer::{Answer, not_found};
use super::{
    Call, bindings, connections, consumers, definitions, exchanges, features, health, limits, messages,
    nodes, overview, parameters, permissions, policies, queues, users, vhosts,
};
use crate::problem::{Problem, Result};

type Handler = for<'a> fn(&'a Call) -> BoxFuture<'a, Answer>;
pub(super) type Parameters = BTreeMap<&'static str, String>;

pub(super) struct Route {
    pub(super) handler: Handler,
    pub(super) kind: Kind,
    pub(super) parameters: Parameters,
    /// Release 0.2.0 had this route, with the errors of the HTTP API.
    pub(super) has_problem_format: bool,
}

macro_rules! routes {
    ($($method:ident $($path:literal)|+ => $handler:path as $kind:ident,)*) => {
        &[$((stringify!($method), &[$($path),+], Kind::$kind, |call| Box::pin($handler(call))),)*]
    };
}

const RELEASED: [&str; 5] = [
    "overview",
    "queues",
    "queues/:vhost",
    "queues/:vhost/:queue",
    "health/checks/alarms",
];

/// The first match counts.
const ROUTES: &[(&str, &[&str], Kind, Handler)] = routes! {
    GET "overview" => overview::show as List,
    GET "nodes" | "nodes/:node" => nodes::get as Read,
    GET "nodes/:node/memory" => nodes::memory as Read,
    POST "rebalance/queues" => nodes::rebalance as AdminChange,
    GET "feature-flags" => features::flags as Read,
    PUT "feature-flags/:name/enable" => features::enable as Change,
    GET "deprecated-features" => features::deprecated as Read,
    GET "deprecated-features/used" => features::deprecated_in_use as List,
    GET "definitions" | "definitions/:vhost" => definitions::export as Export,
    POST "definitions" | "definitions/:vhost" => definitions::import as Import,

    GET "health/checks/alarms" => health::alarms as Read,
    GET "health/checks/local-alarms" => health::local_alarms as Read,
    GET "health/checks/is-in-service" | "health/checks/ready-to-serve-clients" | "health/checks/virtual-hosts"
        | "health/checks/metadata-store/initialized" | "healthchecks/node" | "healthchecks/node/:node" => health::ready as Read,
    GET "health/checks/node-is-quorum-critical" => health::quorum_critical as Read,
    GET "health/checks/port-listener/:port" => health::port_listener as Read,
    GET "health/checks/protocol-listener/:protocols" => health::protocol_listener as Read,
    GET "health/checks/certificate-expiration/:within/:unit" => health::certificate_expiration as Read,
    GET "aliveness-test/:vhost" => health::aliveness as Read,

    GET "vhosts" | "vhosts/:vhost" => vhosts::get as List,
    PUT "vhosts/:vhost" => vhosts::put as AdminChange,
    DELETE "vhosts/:vhost" => vhosts::delete as AdminChange,
    POST "vhosts/:vhost/deletion/protection" => vhosts::protect as AdminChange,
    DELETE "vhosts/:vhost/deletion/protection" => vhosts::protect as AdminChange,

    GET "queues" | "queues/:vhost" => queues::list as List,
    GET "queues/:vhost/:queue" => queues::show as Read,
    PUT "queues/:vhost/:queue" => queues::put as Change,
    DELETE "queues/:vhost/:queue" => queues::delete as Change,
    DELETE "queues/:vhost/:queue/contents" => queues::purge as Change,
    POST "queues/:vhost/:queue/get" => messages::get as Messages,

    GET "exchanges" | "exchanges/:vhost" => exchanges::list as List,
    GET "exchanges/:vhost/:exchange" => exchanges::show as Read,
    PUT "exchanges/:vhost/:exchange" => exchanges::put as Change,
    DELETE "exchanges/:vhost/:exchange" => exchanges::delete as Change,
    POST "exchanges/:vhost/:exchange/publish" => messages::publish as Messages,

    GET "bindings" | "bindings/:vhost" | "queues/:vhost/:queue/bindings"
        | "exchanges/:vhost/:exchange/bindings/source" | "exchanges/:vhost/:to/bindings/destination"
        | "bindings/:vhost/e/:exchange/q/:queue" | "bindings/:vhost/e/:exchange/e/:to" => bindings::list as List,
    POST "bindings/:vhost/e/:exchange/q/:queue" | "bindings/:vhost/e/:exchange/e/:to" => bindings::add as Change,
    GET "bindings/:vhost/e/:exchange/q/:queue/:key" | "bindings/:vhost/e/:exchange/e/:to/:key" => bindings::show as Read,
    DELETE "bindings/:vhost/e/:exchange/q/:queue/:key" | "bindings/:vhost/e/:exchange/e/:to/:key" => bindings::delete as Change,

    GET "policies" | "policies/:vhost" | "policies/:vhost/:name"
        | "operator-policies" | "operator-policies/:vhost" | "operator-policies/:vhost/:name" => policies::get as List,
    PUT "policies/:vhost/:name" => policies::put as PolicyChange,
    PUT "operator-policies/:vhost/:name" => policies::put as AdminChange,
    DELETE "policies/:vhost/:name" => policies::delete as PolicyChange,
    DELETE "operator-policies/:vhost/:name" => policies::delete as AdminChange,

    GET "whoami" => users::whoami as Read,
    GET "users/without-permissions" => users::without_permissions as AdminList,
    GET "users" | "users/:user" => users::get as AdminList,
    PUT "users/:user" => users::put as AdminChange,
    DELETE "users/:user" => users::delete as AdminChange,
    POST "users/bulk-delete" => users::bulk_delete as AdminChange,

    GET "permissions" | "vhosts/:vhost/permissions" | "users/:user/permissions"
        | "permissions/:vhost/:user" => permissions::get as AdminList,
    PUT "permissions/:vhost/:user" => permissions::put as AdminChange,
    DELETE "permissions/:vhost/:user" => permissions::delete as AdminChange,
    GET "topic-permissions" | "vhosts/:vhost/topic-permissions" | "users/:user/topic-permissions"
        | "topic-permissions/:vhost/:user" | "topic-permissions/:vhost/:user/:exchange" => permissions::get_topics as AdminList,
    PUT "topic-permissions/:vhost/:user" => permissions::put_topic as AdminChange,
    DELETE "topic-permissions/:vhost/:user" | "topic-permissions/:vhost/:user/:exchange" => permissions::delete_topics as AdminChange,

    GET "vhost-limits" | "vhost-limits/:vhost" | "parameters" | "parameters/:component"
        | "parameters/:component/:vhost" | "parameters/:component/:vhost/:name" => limits::of_vhosts as AdminList,
    GET "user-limits" | "user-limits/:user" => limits::of_users as AdminList,
    PUT "vhost-limits/:vhost/:name" | "user-limits/:user/:name" => limits::change as AdminChange,
    DELETE "vhost-limits/:vhost/:name" | "user-limits/:user/:name" => limits::change as AdminChange,
    PUT "parameters/:component/:vhost/:name" => limits::replace as AdminChange,
    DELETE "parameters/:component/:vhost/:name" => limits::replace as AdminChange,

    GET "global-parameters" | "global-parameters/:name" => parameters::get as List,
    PUT "global-parameters/:name" => parameters::put as AdminChange,
    DELETE "global-parameters/:name" => parameters::delete as AdminChange,
    GET "cluster-name" => parameters::show_cluster_name as Read,
    PUT "cluster-name" => parameters::put_cluster_name as AdminChange,

    GET "connections" | "vhosts/:vhost/connections" | "connections/username/:user"
        | "connections/:connection" => connections::get as List,
    DELETE "connections/username/:user" | "connections/:connection" => connections::close as AuditedChange,
    GET "channels" | "vhosts/:vhost/channels" | "connections/:connection/channels"
        | "channels/:channel" => connections::channels as List,
    GET "consumers" | "consumers/:vhost" => consumers::list as List,
};

pub(super) fn find(method: &Method, path: &str) -> Result<Route> {
    let path = path.strip_suffix('/').unwrap_or(path);
    let method = if method == Method::HEAD {
        "GET"
    } else {
        method.as_str()
    };
    let mut allowed = Vec::new();
    for &(known, patterns, kind, handler) in ROUTES {
        match patterns.iter().find(|pattern| is_match(pattern, path)) {
            Some(pattern) if known == method => {
                return Ok(Route {
                    handler,
                    kind,
                    parameters: parameters(pattern, path)?,
                    has_problem_format: method == "GET" && RELEASED.contains(pattern),
                });
            }
            Some(_) => allowed.push(known),
            None => {}
        }
    }
    if allowed.is_empty() {
        return Err(not_found());
    }
    let detail = format!("this path takes {}", allowed.join(", "));
    Err(Problem::with_status(
        StatusCode::METHOD_NOT_ALLOWED,
        Reason::InvalidArgument,
        detail,
    ))
}

fn is_match(pattern: &str, path: &str) -> bool {
    let mut given = path.split('/');
    let fits = |part: &str| {
        given
            .next()
            .is_some_and(|given| part == given || part.starts_with(':'))
    };
    pattern.split('/').all(fits) && given.next().is_none()
}

fn parameters(pattern: &'static str, path: &str) -> Result<Parameters> {
    let mut parameters = Parameters::new();
    for (part, given) in pattern.split('/').zip(path.split('/')) {
        if let Some(name) = part.strip_prefix(':') {
            let text = percent_decode_str(given).decode_utf8();
            let text = text.map_err(|_| Problem::invalid(format_args!("{name}: not UTF-8")))?;
            parameters.insert(name, text.into_owned());
        }
    }
    Ok(parameters)
}
