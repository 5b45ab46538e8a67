//! A service's handlers, with the conventions that apply to real requests and to those of a dry run alike:
//! IDs in place of names, and the options of lists.

use axum::Router;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use hearth_service::error::ApiError;
use iam_client::access::RequestAccess;
use tower::ServiceExt;

use crate::lists;
use crate::references::{Resolution, Resolver};
use crate::routes::Route;

#[derive(Debug)]
pub(crate) struct Handlers {
    pub(crate) router: Router,
    pub(crate) resolver: Option<Box<dyn Resolver>>,
}

impl Handlers {
    /// Replaces the IDs in the URI with names. It must precede everything that reads the path.
    pub(crate) async fn resolve_uri(
        &self,
        route: &Route,
        access: &RequestAccess,
        request: Request,
    ) -> Result<Request, ApiError> {
        Resolution::resolve_uri(&route.references, self.resolver.as_deref(), access, request).await
    }

    /// Serves a request for `route` that has passed through [`Self::resolve_uri`].
    #[hearth_service::boxed]
    pub(crate) async fn call(&self, route: &Route, request: Request) -> Response {
        let resolver = self.resolver.as_deref();
        let resolved = Resolution::resolve_body(&route.references, route.rules.body_limit, resolver, request);
        let (request, resolution) = match resolved.await {
            Ok(resolved) => resolved,
            Err(error) => return error.into_response(),
        };
        let response = async {
            match &route.list {
                Some(list) => lists::serve(list, &route.derived, &self.router, request).await,
                None => self.call_directly(request).await,
            }
        };
        match resolution {
            Some(resolution) => resolution.run(response).await,
            None => response.await,
        }
    }

    /// Serves a request without any convention.
    pub(crate) async fn call_directly(&self, request: Request) -> Response {
        let Ok(response) = self.router.clone().oneshot(request).await;
        response
    }
}
