//! Filters and sorts every list. The handlers only return pages; this module reads as many of them as the
//! request needs. What a list can be filtered and sorted by is derived from its response's schema.
//!
//! Invariants:
//! - A parameter that looks like a filter is applied or refused, never ignored.
//! - A request holds the page that it returns and one page of the handler, however long the list is.
//! - The caller sees only items that the handler has returned to it.
//!
//! A handler that has an index finds the request's [`ListOptions`] among its extensions. It may leave out
//! items that do not match them.

mod fields;
mod order;
mod pages;
mod plan;
mod query;
mod unknown;

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use hearth_types::ListOptions;
use tower::ServiceExt;

use self::pages::Pages;
pub(crate) use self::plan::{ListPlan, plan};
use self::query::ListRequest;
use crate::derived::Step;

/// Serves a request for the list that `plan` describes.
#[hearth_service::boxed]
pub(crate) async fn serve(
    plan: &ListPlan,
    derived: &[Step],
    handlers: &Router,
    request: Request,
) -> Response {
    let list = match ListRequest::parse(plan, request.uri().query().unwrap_or_default()) {
        Ok(list) => list,
        Err(error) => return error.into_response(),
    };
    let applied: Vec<&str> = list.options.query_pairs().iter().map(|(name, _)| *name).collect();
    let mut response = if applied.is_empty() {
        let Ok(response) = handlers.clone().oneshot(request).await;
        response
    } else {
        let (head, _) = request.into_parts();
        let pages = Pages {
            plan,
            derived,
            handlers,
            head,
            list: &list,
        };
        pages.respond().await
    };

    if response.status().is_success() {
        let headers = response.headers_mut();
        if !applied.is_empty()
            && let Ok(names) = HeaderValue::try_from(applied.join(", "))
        {
            headers.insert(ListOptions::APPLIED_HEADER, names);
        }
        if let Some(warning) = unknown::warning(&list.ignored) {
            headers.append(header::WARNING, warning);
        }
    }
    response
}
