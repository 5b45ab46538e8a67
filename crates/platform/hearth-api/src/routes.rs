//! The route table, which tells the middleware how to treat each operation.

use axum::http::Method;

use crate::derived::Step;
use crate::lists::ListPlan;
use crate::operation::is_parameter;
use crate::references::ReferencePlan;
use crate::rules::Rules;

/// How a route treats `If-Match`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Precondition {
    /// The middleware ignores the header, because the handler evaluates it or the route is a read.
    Handler,
    /// The resource has no GET operation, and therefore no ETag.
    Unsupported,
    /// The resource's path is the request's path without this many trailing segments.
    Resource(usize),
}

#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) method: Method,
    pub(crate) template: String,
    /// Whether the route follows a foreign protocol; see [`crate::Api::protocol`].
    pub(crate) is_foreign_protocol: bool,
    /// Whether the route can be called without a bearer token.
    pub(crate) is_public: bool,
    /// Whether the route creates a resource in a collection.
    pub(crate) is_create: bool,
    pub(crate) rules: Rules,
    /// Whether the middleware handles `Idempotency-Key` for this route.
    pub(crate) accepts_idempotency_key: bool,
    /// Whether the request body is a file.
    pub(crate) is_upload: bool,
    pub(crate) precondition: Precondition,
    /// The steps that add derived fields to a successful response.
    pub(crate) derived: Vec<Step>,
    pub(crate) list: Option<ListPlan>,
    pub(crate) references: ReferencePlan,
}

/// All routes, the most specific first.
#[derive(Debug)]
pub(crate) struct Routes(Vec<Route>);

impl Routes {
    pub(crate) fn new(mut routes: Vec<Route>) -> Self {
        // As in axum's router, a literal segment takes precedence over a parameter.
        routes.sort_by_cached_key(|route| route.template.split('/').map(is_parameter).collect::<Vec<_>>());
        Self(routes)
    }

    pub(crate) fn find(&self, method: &Method, path: &str) -> Option<&Route> {
        let mut routes = self.0.iter();
        routes.find(|route| route.method == method && matches_template(&route.template, path))
    }
}

fn matches_template(template: &str, path: &str) -> bool {
    let mut segments = path.split('/');
    let segment_matches = |expected| {
        segments
            .next()
            .is_some_and(|segment| segment == expected || is_parameter(expected))
    };
    template.split('/').all(segment_matches) && segments.next().is_none()
}
