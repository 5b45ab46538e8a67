//! Builds one page of a filtered or sorted list from the pages of its handler.

use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::Method;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use hearth_service::error::{ApiError, ErrorKind};
use serde_json::Value;
use tokio::time::Instant;
use tower::ServiceExt;
use url::form_urlencoded;

use super::order::{self, Order, Rank};
use super::plan::ListPlan;
use super::query::ListRequest;
use crate::derived::{self, Step};
use crate::extract::{Json, invalid_input};
use crate::response_body::buffer_response;

/// Maximum number of the handler's pages that one request reads. A filtered list then returns a short page
/// with a token, and a sorted one fails.
const MAX_PAGES: usize = 100;
/// The time after which a request reads no further page, with the same consequences.
const MAX_SCAN_TIME: Duration = Duration::from_secs(20);

/// The pages that the handler returns to one caller.
pub(super) struct Pages<'a> {
    pub(super) plan: &'a ListPlan,
    pub(super) derived: &'a [Step],
    pub(super) handlers: &'a Router,
    /// The head of the caller's request, with its credentials.
    pub(super) head: Parts,
    pub(super) list: &'a ListRequest,
}

struct Page {
    /// The response without its items.
    envelope: Value,
    items: Vec<Value>,
    next_token: Option<String>,
}

/// The response with which a request ends early: an error of this module, or whatever the handler has sent in
/// place of a page.
struct Failure(Box<Response>);

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        Self(Box::new(error.into_response()))
    }
}

/// What is left of a request's [`MAX_PAGES`] and [`MAX_SCAN_TIME`].
struct Budget {
    pages: usize,
    deadline: Instant,
}

impl Budget {
    fn new() -> Self {
        Self {
            pages: MAX_PAGES,
            deadline: Instant::now() + MAX_SCAN_TIME,
        }
    }

    /// Counts a page, and returns whether another may be read.
    fn spend(&mut self) -> bool {
        self.pages = self.pages.saturating_sub(1);
        self.pages > 0 && Instant::now() < self.deadline
    }
}

impl Pages<'_> {
    pub(super) async fn respond(&self) -> Response {
        let page = match &self.list.order {
            Some(order) => self.sorted(order).await,
            None => self.filtered().await,
        };
        match page {
            Ok(page) => Json(self.body_of(page)).into_response(),
            Err(Failure(response)) => *response,
        }
    }

    /// Returns the next matching items in the handler's order, with a token of the handler.
    async fn filtered(&self) -> Result<Page, Failure> {
        let mut limit = self.list.limit(self.plan)?;
        let mut token = self.list.page_token.clone();
        let mut read_size = limit;
        let mut selected = Vec::new();
        let mut budget = Budget::new();
        loop {
            let mut page = self.read(token.as_deref(), read_size).await?;
            limit = limit.or(self.default_limit(&page));
            let room = limit.map_or(usize::MAX, |limit| limit - selected.len());
            let is_match = |item: &Value| self.list.selects(self.plan, item);

            // Only the handler can make the token of a position. If its page has too many matches, read it
            // again, up to the first that has no room. Each such read is shorter than the one before.
            let mut positions = (0..page.items.len()).filter(|index| is_match(&page.items[*index]));
            if let Some(first_excess) = positions.nth(room) {
                if read_size.is_some_and(|size| first_excess >= size) {
                    return Err(ApiError::new(ErrorKind::Internal, "the list ignores its limit").into());
                }
                read_size = Some(first_excess);
                continue;
            }

            selected.extend(page.items.drain(..).filter(is_match));
            let is_full = Some(selected.len()) == limit;
            if is_full || page.next_token.is_none() || !budget.spend() {
                page.items = selected;
                return Ok(page);
            }
            token = page.next_token;
            read_size = Some(self.plan.max_page_size);
        }
    }

    /// Reads the whole list, and keeps only the first matching items that follow the request's token.
    async fn sorted(&self, order: &Order) -> Result<Page, Failure> {
        let mut limit = self.list.limit(self.plan)?;
        let start = match &self.list.page_token {
            Some(token) => Some(order.rank_in(token).ok_or_else(order::foreign_token_error)?),
            None => None,
        };
        let follows_start = |rank: &Rank| {
            start
                .as_ref()
                .is_none_or(|start| order.compare(rank, start).is_gt())
        };
        let mut token = None;
        let mut read_size = limit.map(|_| self.plan.max_page_size);
        let mut first_items: Vec<(Rank, Value)> = Vec::new();
        let mut has_more = false;
        let mut budget = Budget::new();
        let mut page = loop {
            let mut page = self.read(token.as_deref(), read_size).await?;
            limit = limit.or(self.default_limit(&page));
            for item in page.items.drain(..) {
                let rank = order.rank(self.plan, &item);
                if self.list.selects(self.plan, &item) && follows_start(&rank) {
                    first_items.push((rank, item));
                }
            }
            first_items.sort_by(|(left, _), (right, _)| order.compare(left, right));
            if let Some(limit) = limit {
                has_more |= first_items.len() > limit;
                first_items.truncate(limit);
            }

            token = page.next_token.take();
            if token.is_none() {
                break page;
            }
            if !budget.spend() {
                let error = ApiError::new(
                    ErrorKind::FailedPrecondition,
                    "this list is too long to be sorted",
                );
                return Err(error
                    .hint("request it without `sort`, and sort its pages yourself")
                    .into());
            }
            read_size = Some(self.plan.max_page_size);
        };

        if has_more && let Some((last, _)) = first_items.last() {
            page.next_token = Some(order.token_after(last)?.to_string());
        }
        page.items = first_items.into_iter().map(|(_, item)| item).collect();
        Ok(page)
    }

    /// Returns the limit of a request that has none, given the handler's response to such a request. The
    /// clients of a list that returns all its items at once follow no token, so that list gets no limit.
    fn default_limit(&self, first_page: &Page) -> Option<usize> {
        first_page.next_token.as_ref().map(|_| self.plan.max_page_size)
    }

    /// Requests one page from the handler, with the caller's credentials and other parameters.
    async fn read(&self, token: Option<&str>, limit: Option<usize>) -> Result<Page, Failure> {
        let request = self.page_request(token, limit)?;
        let Ok(response) = self.handlers.clone().oneshot(request).await;
        if !response.status().is_success() {
            return Err(Failure(Box::new(response)));
        }
        let unreadable = || ApiError::new(ErrorKind::Internal, "the list differs from its OpenAPI schema");
        let (_, body) = buffer_response(response).await.map_err(|_| unreadable())?;
        let mut envelope: Value = serde_json::from_slice(&body).map_err(|_| unreadable())?;
        derived::apply(self.derived, &mut envelope);

        let items = envelope.pointer_mut(&self.plan.items_pointer);
        let items = std::mem::take(items.and_then(Value::as_array_mut).ok_or_else(unreadable)?);
        let mut tokens = self.plan.token_fields.iter();
        let next_token = tokens.find_map(|field| envelope[field].as_str().map(str::to_owned));
        Ok(Page {
            envelope,
            items,
            next_token,
        })
    }

    fn page_request(&self, token: Option<&str>, limit: Option<usize>) -> Result<Request, ApiError> {
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.extend_pairs(&self.list.others);
        if let Some(limit) = limit {
            query.append_pair("limit", &limit.to_string());
        }
        if let Some(token) = token {
            query.append_pair("page_token", token);
        }
        let mut head = self.head.clone();
        // The request may be a HEAD, whose response has no items.
        head.method = Method::GET;
        head.uri = format!("{}?{}", head.uri.path(), query.finish())
            .parse()
            .map_err(|_| invalid_input("query string", "it is too long"))?;
        head.extensions.insert(self.list.options.clone());
        Ok(Request::from_parts(head, Body::empty()))
    }

    fn body_of(&self, page: Page) -> Value {
        let mut body = page.envelope;
        if let Some(items) = body.pointer_mut(&self.plan.items_pointer) {
            *items = page.items.into();
        }
        if let Some(token) = page.next_token {
            for field in &self.plan.token_fields {
                body[field] = token.clone().into();
            }
        }
        body
    }
}
