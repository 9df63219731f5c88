//! Paginated listings as streams.

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};

use crate::error::Result;

/// Streams the items of all pages, fetching each page on demand. `fetch` takes a page's cursor and returns
/// its items and the next cursor, or `None` after the last page. The stream ends after the first error.
pub(crate) fn pages<P, T, F, A>(first: P, fetch: F) -> BoxStream<'static, Result<T>>
where
    P: Send + 'static,
    T: Send + 'static,
    F: Fn(P) -> A + Send + 'static,
    A: Future<Output = Result<(Vec<T>, Option<P>)>> + Send + 'static,
{
    let pages = stream::unfold((Some(first), fetch), |(place, fetch)| async move {
        let (items, next) = match fetch(place?).await {
            Ok((items, next)) => (items.into_iter().map(Ok).collect(), next),
            Err(error) => (vec![Err(error)], None),
        };
        Some((items, (next, fetch)))
    });
    Box::pin(pages.flat_map(stream::iter::<Vec<Result<T>>>))
}
