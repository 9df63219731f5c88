//! The table of paths under `/api`.

use std::collections::BTreeMap;

use axum::http::{Method, StatusCode};
use futures_util::future::BoxFuture;
use percent_encoding::percent_decode_str;
use quorate_node::Reason;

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
    pub(super) parameters: Parameters,
    /// Release 0.2.0 had this route, with the errors of the HTTP API.
    pub(super) has_problem_format: bool,
}

macro_rules! routes {
    ($($method:ident $($path:literal)|+ => $handler:path,)*) => {
        &[$((stringify!($method), &[$($path),+], |call| Box::pin($handler(call))),)*]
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
const ROUTES: &[(&str, &[&str], Handler)] = routes! {
    GET "overview" => overview::show,
    GET "nodes" | "nodes/:node" => nodes::get,
    GET "nodes/:node/memory" => nodes::memory,
    POST "rebalance/queues" => nodes::rebalance,
    GET "feature-flags" => features::flags,
    PUT "feature-flags/:name/enable" => features::enable,
    GET "deprecated-features" => features::deprecated,
    GET "deprecated-features/used" => features::deprecated_in_use,
    GET "definitions" | "definitions/:vhost" => definitions::export,
    POST "definitions" | "definitions/:vhost" => definitions::import,

    GET "health/checks/alarms" => health::alarms,
    GET "health/checks/local-alarms" => health::local_alarms,
    GET "health/checks/is-in-service" | "health/checks/ready-to-serve-clients" | "health/checks/virtual-hosts"
        | "health/checks/metadata-store/initialized" | "healthchecks/node" | "healthchecks/node/:node" => health::ready,
    GET "health/checks/node-is-quorum-critical" => health::quorum_critical,
    GET "health/checks/port-listener/:port" => health::port_listener,
    GET "health/checks/protocol-listener/:protocols" => health::protocol_listener,
    GET "health/checks/certificate-expiration/:within/:unit" => health::certificate_expiration,
    GET "aliveness-test/:vhost" => health::aliveness,

    GET "vhosts" | "vhosts/:vhost" => vhosts::get,
    PUT "vhosts/:vhost" => vhosts::put,
    DELETE "vhosts/:vhost" => vhosts::delete,
    POST "vhosts/:vhost/deletion/protection" => vhosts::protect,
    DELETE "vhosts/:vhost/deletion/protection" => vhosts::protect,

    GET "queues" | "queues/:vhost" => queues::list,
    GET "queues/:vhost/:queue" => queues::show,
    PUT "queues/:vhost/:queue" => queues::put,
    DELETE "queues/:vhost/:queue" => queues::delete,
    DELETE "queues/:vhost/:queue/contents" => queues::purge,
    POST "queues/:vhost/:queue/get" => messages::get,

    GET "exchanges" | "exchanges/:vhost" => exchanges::list,
    GET "exchanges/:vhost/:exchange" => exchanges::show,
    PUT "exchanges/:vhost/:exchange" => exchanges::put,
    DELETE "exchanges/:vhost/:exchange" => exchanges::delete,
    POST "exchanges/:vhost/:exchange/publish" => messages::publish,

    GET "bindings" | "bindings/:vhost" | "queues/:vhost/:queue/bindings"
        | "exchanges/:vhost/:exchange/bindings/source" | "exchanges/:vhost/:to/bindings/destination"
        | "bindings/:vhost/e/:exchange/q/:queue" | "bindings/:vhost/e/:exchange/e/:to" => bindings::list,
    POST "bindings/:vhost/e/:exchange/q/:queue" | "bindings/:vhost/e/:exchange/e/:to" => bindings::add,
    GET "bindings/:vhost/e/:exchange/q/:queue/:key" | "bindings/:vhost/e/:exchange/e/:to/:key" => bindings::show,
    DELETE "bindings/:vhost/e/:exchange/q/:queue/:key" | "bindings/:vhost/e/:exchange/e/:to/:key" => bindings::delete,

    GET "policies" | "policies/:vhost" | "policies/:vhost/:name"
        | "operator-policies" | "operator-policies/:vhost" | "operator-policies/:vhost/:name" => policies::get,
    PUT "policies/:vhost/:name" | "operator-policies/:vhost/:name" => policies::put,
    DELETE "policies/:vhost/:name" | "operator-policies/:vhost/:name" => policies::delete,

    GET "whoami" => users::whoami,
    GET "users/without-permissions" => users::without_permissions,
    GET "users" | "users/:user" => users::get,
    PUT "users/:user" => users::put,
    DELETE "users/:user" => users::delete,
    POST "users/bulk-delete" => users::bulk_delete,

    GET "permissions" | "vhosts/:vhost/permissions" | "users/:user/permissions"
        | "permissions/:vhost/:user" => permissions::get,
    PUT "permissions/:vhost/:user" => permissions::put,
    DELETE "permissions/:vhost/:user" => permissions::delete,
    GET "topic-permissions" | "vhosts/:vhost/topic-permissions" | "users/:user/topic-permissions"
        | "topic-permissions/:vhost/:user" | "topic-permissions/:vhost/:user/:exchange" => permissions::get_topics,
    PUT "topic-permissions/:vhost/:user" => permissions::put_topic,
    DELETE "topic-permissions/:vhost/:user" | "topic-permissions/:vhost/:user/:exchange" => permissions::delete_topics,

    GET "vhost-limits" | "vhost-limits/:vhost" | "parameters" | "parameters/:component"
        | "parameters/:component/:vhost" | "parameters/:component/:vhost/:name" => limits::of_vhosts,
    GET "user-limits" | "user-limits/:user" => limits::of_users,
    PUT "vhost-limits/:vhost/:name" | "user-limits/:user/:name" => limits::change,
    DELETE "vhost-limits/:vhost/:name" | "user-limits/:user/:name" => limits::change,
    PUT "parameters/:component/:vhost/:name" => limits::replace,
    DELETE "parameters/:component/:vhost/:name" => limits::replace,

    GET "global-parameters" | "global-parameters/:name" => parameters::get,
    PUT "global-parameters/:name" => parameters::put,
    DELETE "global-parameters/:name" => parameters::delete,
    GET "cluster-name" => parameters::show_cluster_name,
    PUT "cluster-name" => parameters::put_cluster_name,

    GET "connections" | "vhosts/:vhost/connections" | "connections/username/:user"
        | "connections/:connection" => connections::get,
    DELETE "connections/username/:user" | "connections/:connection" => connections::close,
    GET "channels" | "vhosts/:vhost/channels" | "connections/:connection/channels"
        | "channels/:channel" => connections::channels,
    GET "consumers" | "consumers/:vhost" => consumers::list,
};

pub(super) fn find(method: &Method, path: &str) -> Result<Route> {
    let path = path.strip_suffix('/').unwrap_or(path);
    let method = if method == Method::HEAD {
        "GET"
    } else {
        method.as_str()
    };
    let mut allowed = Vec::new();
    for &(known, patterns, handler) in ROUTES {
        match patterns.iter().find(|pattern| is_match(pattern, path)) {
            Some(pattern) if known == method => {
                return Ok(Route {
                    handler,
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
