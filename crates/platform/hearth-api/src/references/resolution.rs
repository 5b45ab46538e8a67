//! Replaces the IDs in one request with names, and tells its handler what was replaced.

use std::collections::BTreeMap;

use aws_lc_rs::digest::{SHA256, digest};
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{Uri, header};
use hearth_service::error::ApiError;
use hearth_service::rest::segment;
use iam_client::ProjectRef;
use iam_client::access::RequestAccess;
use percent_encoding::percent_decode_str;
use serde_json::Value;
use url::form_urlencoded;
use uuid::Uuid;
use uuid::fmt::Hyphenated;

use super::plan::{BodyType, ReferencePlan};
use super::{Kind, NamedIds, PROJECT, Reference, Resolver, parse_id};
use crate::extract::invalid_input;

/// Maximum number of IDs in one request. Each costs a read before any permission is checked.
const MAX_IDS: usize = 1000;

tokio::task_local! {
    static DIGEST: Option<String>;
}

/// What is known about the references of one request. It travels in the request's extensions.
#[derive(Clone, Debug)]
pub(crate) struct Resolution {
    access: RequestAccess,
    original_uri: Uri,
    project: Option<ProjectRef>,
    /// The last name of each kind, for [`Reference::parent`].
    names: BTreeMap<&'static str, String>,
    named_ids: NamedIds,
    /// The number of references that look like IDs, whether or not they were found.
    id_count: usize,
    digest: Option<String>,
}

/// Returns a digest of the current request as it was sent, if it has an ID. A handler that compares retries
/// itself must use it in place of its arguments, in which the same ID can become another name.
#[must_use]
pub fn request_digest() -> Option<String> {
    DIGEST.try_with(Clone::clone).ok().flatten()
}

/// Returns the request's URI as it was sent.
pub(crate) fn original_uri(head: &Parts) -> &Uri {
    let resolution = head.extensions.get::<Resolution>();
    resolution.map_or(&head.uri, |resolution| &resolution.original_uri)
}

impl Resolution {
    /// Replaces the IDs in the path and the query. Does nothing unless `access` has an authenticated caller.
    #[hearth_service::boxed]
    pub(crate) async fn resolve_uri(
        plan: &ReferencePlan,
        resolver: Option<&dyn Resolver>,
        access: &RequestAccess,
        request: Request,
    ) -> Result<Request, ApiError> {
        let has_work = !plan.fields.is_empty() || (!plan.is_empty() && may_contain_id(&request));
        if !has_work || access.actor().is_none() {
            return Ok(request);
        }
        let (mut head, body) = request.into_parts();
        let mut resolution = Self {
            access: access.clone(),
            original_uri: head.uri.clone(),
            project: None,
            names: BTreeMap::new(),
            named_ids: NamedIds::default(),
            id_count: 0,
            digest: None,
        };
        let mut target = resolution.resolve_path(plan, resolver, head.uri.path()).await?;
        if let Some(query) = head.uri.query() {
            let query = resolution.resolve_query(plan, resolver, query).await?;
            target = format!("{target}?{query}");
        }
        if resolution.id_count > 0 {
            head.uri = target
                .parse()
                .map_err(|_| invalid_input("URL", "it is too long"))?;
        }
        head.extensions.insert(resolution);
        Ok(Request::from_parts(head, body))
    }

    async fn resolve_path(
        &mut self,
        plan: &ReferencePlan,
        resolver: Option<&dyn Resolver>,
        path: &str,
    ) -> Result<String, ApiError> {
        let mut segments: Vec<String> = path.split('/').map(str::to_owned).collect();
        for &(index, kind) in &plan.segments {
            let text = percent_decode_str(&segments[index])
                .decode_utf8_lossy()
                .into_owned();
            if kind == PROJECT {
                self.project = self.visible_project(&text);
            }
            if let Some(name) = self.resolve(resolver, kind, &text).await? {
                segments[index] = segment(&name);
            }
        }
        Ok(segments.join("/"))
    }

    async fn resolve_query(
        &mut self,
        plan: &ReferencePlan,
        resolver: Option<&dyn Resolver>,
        query: &str,
    ) -> Result<String, ApiError> {
        // Other pairs keep their bytes, which need not be UTF-8.
        let mut pairs: Vec<String> = query.split('&').map(str::to_owned).collect();
        for (parameter, kind) in &plan.parameters {
            for pair in &mut pairs {
                let decoded = form_urlencoded::parse(pair.as_bytes()).into_owned().next();
                if let Some((_, text)) = decoded.filter(|(name, _)| name == parameter)
                    && let Some(name) = self.resolve(resolver, *kind, &text).await?
                {
                    *pair = format!("{parameter}={}", segment(&name));
                }
            }
        }
        Ok(pairs.join("&"))
    }

    /// Replaces the IDs in the body of a request that [`Self::resolve_uri`] has seen.
    #[hearth_service::boxed]
    pub(crate) async fn resolve_body(
        plan: &ReferencePlan,
        body_limit: u64,
        resolver: Option<&dyn Resolver>,
        request: Request,
    ) -> Result<(Request, Option<Resolution>), ApiError> {
        let (mut head, body) = request.into_parts();
        let resolution = head.extensions.remove::<Self>();
        let (mut resolution, body) = match resolution {
            Some(resolution) if plan.body != BodyType::Other => (resolution, body),
            resolution => return Ok((Request::from_parts(head, body), resolution)),
        };

        let limit = usize::try_from(body_limit).unwrap_or(usize::MAX);
        let sent = axum::body::to_bytes(body, limit).await;
        let sent = sent.map_err(|error| invalid_input("request body", &error.to_string()))?;
        let mut body = sent.clone();
        if contains_id(&sent)
            && let Some(resolved) = resolution.resolve_json(plan, resolver, &sent).await?
        {
            head.headers.remove(header::CONTENT_LENGTH);
            body = resolved;
        }
        if resolution.id_count > 0 {
            let request_line = format!("{} {}\n", head.method, resolution.original_uri.path());
            let query = resolution.original_uri.query().unwrap_or_default();
            let request = [request_line.as_bytes(), query.as_bytes(), b"\n", &sent].concat();
            resolution.digest = Some(hex::encode(digest(&SHA256, &request)));
        }
        Ok((Request::from_parts(head, Body::from(body)), Some(resolution)))
    }

    /// Returns the body with names in place of IDs, or `None` if nothing was replaced. The handler reports a body
    /// that is not JSON.
    async fn resolve_json(
        &mut self,
        plan: &ReferencePlan,
        resolver: Option<&dyn Resolver>,
        body: &[u8],
    ) -> Result<Option<Bytes>, ApiError> {
        let Ok(mut body) = serde_json::from_slice::<Value>(body) else {
            return Ok(None);
        };
        let mut is_changed = false;
        for (path, kind) in &plan.fields {
            let mut texts = Vec::new();
            collect_texts(&mut body, path, &mut texts);
            for text in texts {
                if let Some(name) = self.resolve(resolver, *kind, text).await? {
                    *text = name;
                    is_changed = true;
                }
            }
        }
        Ok(is_changed.then(|| body.to_string().into()))
    }

    /// Returns the name that replaces `text`, if that has the ID of a resource.
    async fn resolve(
        &mut self,
        resolver: Option<&dyn Resolver>,
        kind: Kind,
        text: &str,
    ) -> Result<Option<String>, ApiError> {
        let mut name = None;
        if let Some(id) = text.rsplit('/').find_map(parse_id) {
            self.id_count += 1;
            if self.id_count > MAX_IDS {
                let reason = format!("it has more than {MAX_IDS} IDs; use names, or send several requests");
                return Err(invalid_input("request", &reason));
            }
            name = self.look_up(resolver, kind, text).await?;
            if let Some(name) = &name {
                self.named_ids.insert(kind, name, id);
            }
        }
        self.names
            .insert(kind.name, name.as_deref().unwrap_or(text).to_owned());
        Ok(name)
    }

    async fn look_up(
        &self,
        resolver: Option<&dyn Resolver>,
        kind: Kind,
        text: &str,
    ) -> Result<Option<String>, ApiError> {
        if kind == PROJECT {
            if self.visible_project(text).is_none() {
                // The project may be newer than this process's copy of the policy.
                self.access.refresh_if_unknown(Some(text)).await;
            }
            return Ok(self.visible_project(text).map(|project| project.name.to_string()));
        }
        let (Some(resolver), Some(caller)) = (resolver, self.access.actor()) else {
            return Ok(None);
        };
        let reference = Reference {
            kind,
            text,
            caller: &caller,
            project: self.project.as_ref(),
            names: &self.names,
        };
        resolver.name_of(&reference).await
    }

    fn visible_project(&self, name_or_id: &str) -> Option<ProjectRef> {
        let project = self.access.project_named(name_or_id)?;
        self.access.can_see_project(project.id).then_some(project)
    }

    /// Runs a handler, for which [`super::is_meant`] and [`request_digest`] then describe this request.
    pub(crate) fn run<F: Future>(self, handler: F) -> impl Future<Output = F::Output> {
        DIGEST.scope(self.digest, self.named_ids.scope(handler))
    }
}

/// Adds the strings at `path` in `value` to `texts`. An array stands for each of its elements.
fn collect_texts<'a>(value: &'a mut Value, path: &[String], texts: &mut Vec<&'a mut String>) {
    match (value, path) {
        (Value::String(text), []) => texts.push(text),
        (Value::Array(elements), _) => {
            for element in elements {
                collect_texts(element, path, texts);
            }
        }
        (Value::Object(fields), [name, rest @ ..]) => {
            if let Some(field) = fields.get_mut(name) {
                collect_texts(field, rest, texts);
            }
        }
        _ => {}
    }
}

/// A quick test that spares most requests all further work.
fn may_contain_id(request: &Request) -> bool {
    let target = request
        .uri()
        .path_and_query()
        .map_or("", |target| target.as_str());
    target.contains('%') || contains_id(target.as_bytes())
}

fn contains_id(bytes: &[u8]) -> bool {
    let mut windows = bytes.windows(Hyphenated::LENGTH);
    windows.any(|window| window[8] == b'-' && Uuid::try_parse_ascii(window).is_ok())
}
