//! Takes the schema of an operation's answer from the return type of its handler, so that the two cannot differ.

use utoipa::ToSchema;
use utoipa::openapi::{Content, Ref, ResponseBuilder};

use super::{Answer, Route};

/// A row is a handler, and the RPC whose [first step](crate::first_step) it shares. An `untyped` handler does not return an
/// [`Answer`], and declares its responses itself.
macro_rules! routes {
    ($($handler:ident as $rpc:ident $($untyped:ident)?,)+) => {
        $crate::api::Routes(vec![$((
            $crate::api::typed::routes!(@route $handler $($untyped)?),
            &quorate_node::admin::rpc::$rpc,
        )),+])
    };
    (@route $handler:ident) => { $crate::api::typed::with_answer(utoipa_axum::routes!($handler), &$handler) };
    (@route $handler:ident untyped) => { utoipa_axum::routes!($handler) };
}
pub(super) use routes;

/// A handler with these arguments that returns an [`Answer`].
pub(super) trait Handler<Arguments> {
    type Body: ToSchema;
}

macro_rules! handlers {
    ($(($($argument:ident),+))+) => {$(
        impl<H, R, T, $($argument),+> Handler<($($argument,)+)> for H
        where
            H: Fn($($argument),+) -> R,
            R: Future<Output = Answer<T>>,
            T: ToSchema,
        {
            type Body = T;
        }
    )+};
}
handlers! { (A) (A, B) (A, B, C) (A, B, C, D) (A, B, C, D, E) (A, B, C, D, E, F) }

pub(super) fn with_answer<A, H: Handler<A>>(mut route: Route, _: &H) -> Route {
    let (schemas, name) = (&mut route.0, H::Body::name());
    H::Body::schemas(schemas);
    schemas.push((name.to_string(), <H::Body as utoipa::PartialSchema>::schema()));
    refer_to(route, &name)
}

fn refer_to((schemas, mut paths, router): Route, schema: &str) -> Route {
    let methods = paths.paths.values_mut().flat_map(|it| {
        [
            &mut it.get,
            &mut it.put,
            &mut it.post,
            &mut it.patch,
            &mut it.delete,
        ]
    });
    for operation in methods.flatten() {
        let content = Content::new(Some(Ref::from_schema_name(schema)));
        let response = ResponseBuilder::new()
            .description("Done.")
            .content("application/json", content);
        operation
            .responses
            .responses
            .insert("200".to_owned(), response.into());
    }
    (schemas, paths, router)
}
