//! The table of paths under `/api`.

use std::collections::BTreeMap;

use axum::http::{Method, StatusCode};
use futures_util::future::BoxFuture;
use percent_encoding::percent_decode_str;
use quorate_node::Reason;
use quorate_node::admin::{Rpc, rpc};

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
    pub(super) rpc: &'static Rpc,
    pub(super) parameters: Parameters,
}

/// A row ends with the RPC whose [first step](crate::first_step) it shares.
macro_rules! routes {
    ($($method:ident $($path:literal)|+ => $handler:path as $rpc:ident,)*) => {
        &[$((stringify!($method), &[$($path),+], &rpc::$rpc, |call| Box::pin($handler(call))),)*]
    };
}

/// The first match counts.
const ROUTES: &[(&str, &[&str], &Rpc, Handler)] = routes! {
    GET "overview" => overview::show as LIST_QUEUES,
    GET "nodes" | "nodes/:node" => nodes::get as STATUS,
    GET "nodes/:node/memory" => nodes::memory as RESOURCES,
    POST "rebalance/queues" => nodes::rebalance as REBALANCE,
    GET "feature-flags" => features::flags as READ,
    PUT "feature-flags/:name/enable" => features::enable as CHANGE,
    GET "deprecated-features" => features::deprecated as READ,
    GET "deprecated-features/used" => features::deprecated_in_use as LIST,
    GET "definitions" | "definitions/:vhost" => definitions::export as EXPORT_DEFINITIONS,
    POST "definitions" | "definitions/:vhost" => definitions::import as IMPORT_DEFINITIONS,

    GET "health/checks/alarms" => health::alarms as READ,
    GET "health/checks/local-alarms" => health::local_alarms as READ,
    GET "health/checks/is-in-service" | "health/checks/ready-to-serve-clients" | "health/checks/virtual-hosts"
        | "health/checks/metadata-store/initialized" | "healthchecks/node" | "healthchecks/node/:node" => health::ready as READ,
    GET "health/checks/node-is-quorum-critical" => health::quorum_critical as SAFE_TO_STOP,
    GET "health/checks/port-listener/:port" => health::port_listener as READ,
    GET "health/checks/protocol-listener/:protocols" => health::protocol_listener as READ,
    GET "health/checks/certificate-expiration/:within/:unit" => health::certificate_expiration as READ,
    GET "aliveness-test/:vhost" => health::aliveness as READ,

    GET "vhosts" | "vhosts/:vhost" => vhosts::get as LIST_VHOSTS,
    PUT "vhosts/:vhost" => vhosts::put as DECLARE_VHOST,
    DELETE "vhosts/:vhost" => vhosts::delete as DELETE_VHOST,
    POST "vhosts/:vhost/deletion/protection" => vhosts::protect as ADMIN_CHANGE,
    DELETE "vhosts/:vhost/deletion/protection" => vhosts::protect as ADMIN_CHANGE,

    GET "queues" | "queues/:vhost" => queues::list as LIST_QUEUES,
    GET "queues/:vhost/:queue" => queues::show as DESCRIBE_QUEUE,
    PUT "queues/:vhost/:queue" => queues::put as DECLARE_QUEUE,
    DELETE "queues/:vhost/:queue" => queues::delete as DELETE_QUEUE,
    DELETE "queues/:vhost/:queue/contents" => queues::purge as PURGE_QUEUE,
    POST "queues/:vhost/:queue/get" => messages::get as LEASE,

    GET "exchanges" | "exchanges/:vhost" => exchanges::list as LIST_EXCHANGES,
    GET "exchanges/:vhost/:exchange" => exchanges::show as READ,
    PUT "exchanges/:vhost/:exchange" => exchanges::put as DECLARE_EXCHANGE,
    DELETE "exchanges/:vhost/:exchange" => exchanges::delete as DELETE_EXCHANGE,
    POST "exchanges/:vhost/:exchange/publish" => messages::publish as PUBLISH,

    GET "bindings" | "bindings/:vhost" | "queues/:vhost/:queue/bindings"
        | "exchanges/:vhost/:exchange/bindings/source" | "exchanges/:vhost/:to/bindings/destination"
        | "bindings/:vhost/e/:exchange/q/:queue" | "bindings/:vhost/e/:exchange/e/:to" => bindings::list as LIST_EXCHANGES,
    POST "bindings/:vhost/e/:exchange/q/:queue" | "bindings/:vhost/e/:exchange/e/:to" => bindings::add as BIND,
    GET "bindings/:vhost/e/:exchange/q/:queue/:key" | "bindings/:vhost/e/:exchange/e/:to/:key" => bindings::show as READ,
    DELETE "bindings/:vhost/e/:exchange/q/:queue/:key" | "bindings/:vhost/e/:exchange/e/:to/:key" => bindings::delete as UNBIND,

    GET "policies" | "policies/:vhost" | "policies/:vhost/:name"
        | "operator-policies" | "operator-policies/:vhost" | "operator-policies/:vhost/:name" => policies::get as LIST_POLICIES,
    PUT "policies/:vhost/:name" => policies::put as SET_POLICY,
    PUT "operator-policies/:vhost/:name" => policies::put as ADMIN_CHANGE,
    DELETE "policies/:vhost/:name" => policies::delete as CLEAR_POLICY,
    DELETE "operator-policies/:vhost/:name" => policies::delete as ADMIN_CHANGE,

    GET "whoami" => users::whoami as READ,
    GET "users/without-permissions" => users::without_permissions as DESCRIBE_ACCESS,
    GET "users" | "users/:user" => users::get as DESCRIBE_ACCESS,
    PUT "users/:user" => users::put as PUT_USER,
    DELETE "users/:user" => users::delete as DELETE_USER,
    POST "users/bulk-delete" => users::bulk_delete as DELETE_USER,

    GET "permissions" | "vhosts/:vhost/permissions" | "users/:user/permissions"
        | "permissions/:vhost/:user" => permissions::get as DESCRIBE_ACCESS,
    PUT "permissions/:vhost/:user" => permissions::put as SET_PERMISSIONS,
    DELETE "permissions/:vhost/:user" => permissions::delete as SET_PERMISSIONS,
    GET "topic-permissions" | "vhosts/:vhost/topic-permissions" | "users/:user/topic-permissions"
        | "topic-permissions/:vhost/:user" | "topic-permissions/:vhost/:user/:exchange" => permissions::get_topics as DESCRIBE_ACCESS,
    PUT "topic-permissions/:vhost/:user" => permissions::put_topic as SET_TOPIC_PERMISSIONS,
    DELETE "topic-permissions/:vhost/:user" | "topic-permissions/:vhost/:user/:exchange" => permissions::delete_topics as SET_TOPIC_PERMISSIONS,

    GET "vhost-limits" | "vhost-limits/:vhost" | "parameters" | "parameters/:component"
        | "parameters/:component/:vhost" | "parameters/:component/:vhost/:name" => limits::of_vhosts as DESCRIBE_ACCESS,
    GET "user-limits" | "user-limits/:user" => limits::of_users as DESCRIBE_ACCESS,
    PUT "vhost-limits/:vhost/:name" | "user-limits/:user/:name" => limits::change as SET_QUOTA,
    DELETE "vhost-limits/:vhost/:name" | "user-limits/:user/:name" => limits::change as SET_QUOTA,
    PUT "parameters/:component/:vhost/:name" => limits::replace as SET_QUOTA,
    DELETE "parameters/:component/:vhost/:name" => limits::replace as SET_QUOTA,

    GET "global-parameters" | "global-parameters/:name" => parameters::get as LIST,
    PUT "global-parameters/:name" => parameters::put as ADMIN_CHANGE,
    DELETE "global-parameters/:name" => parameters::delete as ADMIN_CHANGE,
    GET "cluster-name" => parameters::show_cluster_name as READ,
    PUT "cluster-name" => parameters::put_cluster_name as ADMIN_CHANGE,

    GET "connections" | "vhosts/:vhost/connections" | "connections/username/:user"
        | "connections/:connection" => connections::get as LIST_CONNECTIONS,
    DELETE "connections/username/:user" | "connections/:connection" => connections::close as CLOSE_CONNECTIONS,
    GET "channels" | "vhosts/:vhost/channels" | "connections/:connection/channels"
        | "channels/:channel" => connections::channels as LIST_CONNECTIONS,
    GET "consumers" | "consumers/:vhost" => consumers::list as LIST_CONSUMERS,
};

pub(super) fn find(method: &Method, path: &str) -> Result<Route> {
    let path = path.strip_suffix('/').unwrap_or(path);
    let method = if method == Method::HEAD {
        "GET"
    } else {
        method.as_str()
    };
    let mut allowed = Vec::new();
    for &(known, patterns, rpc, handler) in ROUTES {
        match patterns.iter().find(|pattern| is_match(pattern, path)) {
            Some(pattern) if known == method => {
                return Ok(Route {
                    handler,
                    rpc,
                    parameters: parameters(pattern, path)?,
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
