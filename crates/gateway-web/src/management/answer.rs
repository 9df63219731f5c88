//! Responses, and RabbitMQ's status codes and error bodies.

use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use quorate_node::Reason;
use quorate_rabbitmq::arguments::Invalid;
use serde_json::{Value, json};

use crate::problem::{Problem, Result};

/// Tools compare this error and its reason.
const NO_OBJECT: &str = "Object Not Found";
const JSON: HeaderValue = HeaderValue::from_static("application/json");

pub(super) type Answer = Result<Response>;

pub(super) fn json_text(text: String) -> Answer {
    Ok(([(header::CONTENT_TYPE, JSON)], text).into_response())
}

pub(super) fn done() -> Answer {
    stored(false)
}

pub(super) fn stored(is_new: bool) -> Answer {
    Ok(if is_new {
        StatusCode::CREATED
    } else {
        StatusCode::NO_CONTENT
    }
    .into_response())
}

pub(super) fn not_found() -> Problem {
    Problem::with_status(
        StatusCode::NOT_FOUND,
        Reason::InvalidArgument,
        "Not Found".to_owned(),
    )
}

/// For the requests that RabbitMQ answers with 400 if their vhost or user is missing.
pub(super) fn not_found_as_invalid(reason: &str) -> impl Fn(Problem) -> Problem {
    move |problem| match problem.status {
        404 => Problem::invalid(reason),
        _ => problem,
    }
}

/// One object with the fields of both.
pub(super) fn merged(mut object: Value, more: Value) -> Value {
    if let (Value::Object(fields), Value::Object(more)) = (&mut object, more) {
        fields.extend(more);
    }
    object
}

pub(super) fn error(mut problem: Problem, method: &Method) -> Response {
    let (status, error) = match problem.status {
        400 | 409 | 413 => (400, "bad_request"),
        401 => (401, "not_authorized"),
        403 => (401, "not_authorised"),
        404 if matches!(*method, Method::PUT | Method::POST) => (404, "not_found"),
        404 => (404, NO_OBJECT),
        405 => (405, "method_not_allowed"),
        412 => (412, "precondition_failed"),
        429 | 503 => (503, "service_unavailable"),
        504 => (504, "unknown_outcome"),
        status => (status, "internal_server_error"),
    };
    let code = json!(problem)["reason"]
        .as_str()
        .unwrap_or_default()
        .to_lowercase();
    problem.status = status;
    let mut body = json!({ "reason": problem.detail });
    match error {
        _ if problem.is_partial() => {}
        NO_OBJECT => body["reason"] = "Not Found".into(),
        // Such as `vhost_not_found`.
        "not_found" if code.ends_with(error) => body["reason"] = code.into(),
        _ => {}
    }
    body["error"] = error.into();
    let mut response = problem.into_response().map(|_| body.to_string().into());
    response.headers_mut().insert(header::CONTENT_TYPE, JSON);
    response
}

impl From<Invalid> for Problem {
    fn from(Invalid(problem): Invalid) -> Self {
        Self::invalid(problem)
    }
}
