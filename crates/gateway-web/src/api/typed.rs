//! Takes the schema of an operation's answer from the return type of its handler, so that the two cannot differ.

use utoipa::ToSchema;
use utoipa::openapi::{Content, Ref, ResponseBuilder};

use super::{Answer, Route};

/// `utoipa_axum::routes!` for handlers that return an [`Answer`].
macro_rules! routes {
    ($first:ident $(, $more:ident)*) => {{
        let route = $crate::api::typed::with_answer(utoipa_axum::routes!($first), &$first);
        $(let route = $crate::api::typed::merge(route, $crate::api::typed::routes!($more));)*
        route
    }};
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

/// Joins two methods of one path.
pub(super) fn merge((mut schemas, mut paths, router): Route, other: Route) -> Route {
    schemas.extend(other.0);
    paths.merge(other.1);
    (schemas, paths, router.merge(other.2))
}
