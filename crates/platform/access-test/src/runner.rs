//! Runs a permission table. Each row is sent first as the callers who must be refused, and then as the
//! permitted caller.
//!
//! Users authenticate with tokens. Services authenticate with client certificates, which are identified by a
//! *path* such as `service/aegis`.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;
use test_env::wait;

use crate::caller::{ADMIN_ROLE, ALL_PERMISSIONS, Grant};
use crate::table::{Permission, Requirement, Row, Scope, Step};
use crate::transport::{Request, Response};
use crate::{Caller, Operations, PROJECT, SERVICES, Table, Transport};

const WAIT_LIMIT: Duration = Duration::from_secs(60);
const WAIT_LIMIT_AFTER_FAILURE: Duration = Duration::from_secs(5);
/// Maximum number of characters of a response body that a failure message includes.
const MAX_BODY_CHARS: usize = 300;
/// Certificate path of a service that no route grants special access to.
const UNPRIVILEGED_SERVICE: &str = "service/metrics";
/// A grant that makes the project visible to the caller. A refusal is then a 403, which cannot be mistaken
/// for the 404 of a missing resource. The grant allows nothing, because no operation checks it on a project.
const MEMBERSHIP: Grant<'static> = Grant {
    action: "cluster.log.read",
    scope: Scope::Project,
};

/// One run of a service's table against its server.
#[derive(Debug)]
pub struct PermissionTest<'a> {
    steps: std::vec::IntoIter<Step>,
    operations: Operations,
    transport: Transport<'a>,
    caller: Caller,
    /// The header with which the caller authenticates.
    credential: (String, String),
    variables: BTreeMap<String, String>,
    bodies: BTreeMap<String, Vec<u8>>,
    failures: usize,
}

/// A row with its variables expanded.
struct Case {
    label: String,
    request: Request,
    expected: ExpectedResponse,
}

/// The parsed response column of a row.
#[derive(Default)]
struct ExpectedResponse {
    status: u16,
    /// Texts that the body must contain.
    present: Vec<String>,
    /// Texts that the body must not contain.
    absent: Vec<String>,
    /// Maps each variable to the JSON pointer of the response field that it receives.
    captures: BTreeMap<String, String>,
}

impl ExpectedResponse {
    fn matches(&self, response: &Response) -> bool {
        response.status == self.status
            && self.present.iter().all(|text| response.body.contains(text))
            && !self.absent.iter().any(|text| response.body.contains(text))
    }
}

fn bearer(token: &str) -> (String, String) {
    ("authorization".to_owned(), format!("Bearer {token}"))
}

/// Returns the items in the response of a list.
fn items_of(response: &Response) -> Vec<Value> {
    let body: Value = serde_json::from_str(&response.body).unwrap_or_default();
    let fields = body.as_object().into_iter().flat_map(|fields| fields.values());
    let arrays = fields.chain([&body]).filter_map(Value::as_array);
    arrays
        .flatten()
        .filter(|item| item.is_object())
        .cloned()
        .collect()
}

/// Returns a text that needs no quoting in a selector or a URL.
fn plain_text(value: &Value) -> Option<String> {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "-_./:".contains(character);
    let text = value
        .as_str()
        .filter(|text| !text.is_empty() && text.chars().all(is_plain))?;
    Some(text.to_owned())
}

/// Returns one grant for each permission, in the same order, followed by [`MEMBERSHIP`].
fn exact_grants(permissions: &[Permission]) -> Vec<Grant<'_>> {
    let grants = permissions.iter().map(|permission| Grant {
        action: &permission.action,
        scope: permission.scope,
    });
    grants.chain([MEMBERSHIP]).collect()
}

impl Case {
    fn with_header(&self, header: (String, String)) -> Request {
        let mut request = self.request.clone();
        request.headers.push(header);
        request
    }

    fn with_certificate(&self, path: &str) -> Request {
        Request {
            certificate: Some(path.to_owned()),
            ..self.request.clone()
        }
    }
}

impl<'a> PermissionTest<'a> {
    /// Loads the permission table of `service`, which must be listed in [`SERVICES`].
    #[must_use]
    pub fn new(service: &str, transport: Transport<'a>, caller: Caller) -> Self {
        let service = SERVICES
            .into_iter()
            .find(|candidate| candidate.name == service)
            .unwrap();
        Self {
            steps: Table::load(service).steps.into_iter(),
            operations: Operations::load(service),
            transport,
            credential: bearer(&caller.token),
            caller,
            variables: BTreeMap::from([("project".to_owned(), PROJECT.to_owned())]),
            bodies: BTreeMap::new(),
            failures: 0,
        }
    }

    /// Sets the value that `$name` expands to.
    pub fn set_variable(&mut self, name: &str, value: impl std::fmt::Display) {
        self.variables.insert(name.to_owned(), value.to_string());
    }

    /// Sets the request body that `@name` refers to.
    pub fn set_body(&mut self, name: &str, body: Vec<u8>) {
        self.bodies.insert(name.to_owned(), body);
    }

    /// Runs a table that has no `pause`.
    pub async fn run(mut self) {
        assert_eq!(
            self.run_to_pause().await,
            None,
            "the test does not handle this pause"
        );
    }

    /// Runs up to the next `pause` and returns its name. Returns `None` at the end of the table.
    ///
    /// # Panics
    /// At the end of the table, if any check failed.
    pub async fn run_to_pause(&mut self) -> Option<String> {
        while let Some(step) = self.steps.next() {
            match step {
                Step::Pause(name) => return Some(name),
                Step::Let(assignments) => {
                    for assignment in self.expand(&assignments).split_whitespace() {
                        let (name, value) = assignment.split_once('=').expect("NAME=VALUE");
                        self.set_variable(name, value);
                    }
                }
                Step::Authenticate { header, value } => self.credential = (header, self.expand(&value)),
                Step::Row(row) => self.run_row(&row).await,
            }
        }
        assert!(self.failures == 0, "{} failures, listed above", self.failures);
        None
    }

    async fn run_row(&mut self, row: &Row) {
        let case = Case {
            label: format!("line {}: {}", row.line, row.operation),
            request: self.build_request(row),
            expected: self.parse_expected_response(&row.response),
        };
        let as_admin = case.with_header(bearer(&self.caller.admin_token));
        match &row.requirement {
            Requirement::Setup => self.expect_success(&case, as_admin).await,
            Requirement::Wait => self.poll_until_expected(&case, as_admin).await,
            Requirement::Public => self.expect_success(&case, case.request.clone()).await,
            Requirement::Certificate(path) => {
                let anonymous = self.transport.send(case.request.clone()).await;
                if !matches!(anonymous.status, 401 | 403) {
                    self.record_failure(&case, "no credential is not refused", &anonymous);
                }
                self.expect_refusal(&case, "the administrator", as_admin, 403)
                    .await;
                // A row that names the unprivileged service is open to every service, so there is no
                // certificate to refuse.
                if path != UNPRIVILEGED_SERVICE {
                    let request = case.with_certificate(UNPRIVILEGED_SERVICE);
                    self.expect_refusal(&case, "another service", request, 403).await;
                }
                self.expect_success(&case, case.with_certificate(path)).await;
            }
            Requirement::User {
                permissions,
                needs_credentials_token,
            } => {
                self.check_authentication(&case).await;
                self.check_outsiders(&case, permissions).await;
                self.check_permissions(&case, permissions).await;

                // From here on, the user holds exactly the row's permissions.
                self.caller.set_grants(&exact_grants(permissions));
                if *needs_credentials_token {
                    let ordinary = case.with_header(bearer(&self.caller.ordinary_token));
                    self.expect_refusal(&case, "an ordinary token", ordinary, 401)
                        .await;
                }
                self.expect_success(&case, case.with_header(self.credential.clone()))
                    .await;
                self.check_list_options(row, &case).await;
            }
        }
    }

    /// Checks that the row's permissions also suffice to filter and sort a list, and that its handler's pages
    /// are as the API frame expects. The list is asked for the value that its first item has in one field.
    async fn check_list_options(&mut self, row: &Row, case: &Case) {
        let parameters = self.operations.route(&row.operation).parameters;
        let takes = |name: &str| parameters.iter().any(|parameter| parameter == name);
        if !takes("sort") || case.expected.status != 200 {
            return;
        }
        let mut request = case.with_header(self.credential.clone());
        let all = items_of(&self.transport.send(request.clone()).await);
        let condition = all.first().and_then(|item| {
            let mut fields = item.as_object()?.iter();
            fields.find_map(|(field, value)| Some((field.clone(), plain_text(value)?)))
        });
        let Some((field, value)) = condition else {
            return;
        };

        let separator = if request.path.contains('?') { '&' } else { '?' };
        request.path = format!(
            "{}{separator}field_selector={field}={value}&sort={field}:desc",
            request.path
        );
        let response = self.transport.send(request).await;
        let selected = items_of(&response);
        if selected.is_empty() || selected.iter().any(|item| item[&field] != value) {
            self.record_failure(
                case,
                &format!("the list does not select `{field}={value}`"),
                &response,
            );
        }
    }

    async fn check_authentication(&mut self, case: &Case) {
        self.expect_refusal(case, "no credential", case.request.clone(), 401)
            .await;
        let expired = case.with_header(bearer(&self.caller.expired_token));
        self.expect_refusal(case, "an expired token", expired, 401).await;
    }

    /// Checks that another project's administrator and an unprivileged service are both refused. Does nothing
    /// unless the row's first permission is on the project and is tested.
    async fn check_outsiders(&mut self, case: &Case, permissions: &[Permission]) {
        let Some(first) = permissions.first() else { return };
        if first.scope != Scope::Project {
            return;
        }
        let Some(refusal_status) = first.refusal_status else {
            return;
        };

        self.caller.set_grants(&[Grant {
            action: ADMIN_ROLE,
            scope: Scope::OtherProject,
        }]);
        // A path that names the project must get 404, because a 403 would reveal that the project exists.
        let names_project = case.request.path.contains(&format!("/projects/{PROJECT}"));
        let status = if names_project { 404 } else { refusal_status };
        let request = case.with_header(self.credential.clone());
        let response = self.transport.send(request).await;
        // A refusal must normally differ from the row's response. A 404 is exempt from that rule, because the
        // row itself may expect a 404.
        let is_refused =
            response.status == 404 || (response.status == status && !case.expected.matches(&response));
        if !is_refused {
            self.record_failure(case, "another project's administrator is not refused", &response);
        }

        // The service is refused if it gets an error, or any response other than the permitted caller's.
        let request = case.with_certificate(UNPRIVILEGED_SERVICE);
        let response = self.transport.send(request).await;
        if response.status < 400 && case.expected.matches(&response) {
            self.record_failure(case, "a service is not refused", &response);
        }
    }

    /// Moves each permission in turn to a scope where it must not count, and checks that the request is
    /// refused.
    async fn check_permissions(&mut self, case: &Case, permissions: &[Permission]) {
        let request = case.with_header(self.credential.clone());
        for (index, permission) in permissions.iter().enumerate() {
            let Some(refusal_status) = permission.refusal_status else {
                continue;
            };
            let mut grants = exact_grants(permissions);
            grants[index].scope = permission.scope.widest_insufficient();
            self.caller.set_grants(&grants);
            let caller_label = format!("a caller without `{}`", permission.action);
            self.expect_refusal(case, &caller_label, request.clone(), refusal_status)
                .await;
            // The row needs the built-in role itself, so an equivalent custom role must be refused.
            if permission.action == ADMIN_ROLE {
                let mut grants = exact_grants(permissions);
                grants[index].action = ALL_PERMISSIONS;
                self.caller.set_grants(&grants);
                self.expect_refusal(
                    case,
                    "a custom role with all permissions",
                    request.clone(),
                    refusal_status,
                )
                .await;
            }
        }
    }

    /// Expects `status`, and a response that differs from the permitted caller's. The status alone is not enough,
    /// because a list may refuse by returning 200 without the item.
    async fn expect_refusal(&mut self, case: &Case, caller_label: &str, request: Request, status: u16) {
        let response = self.transport.send(request).await;
        if response.status != status || case.expected.matches(&response) {
            self.record_failure(
                case,
                &format!("{caller_label} is not refused with {status}"),
                &response,
            );
        } else if response.status == 401 && case.request.path.starts_with("/v1/") && !response.has_challenge {
            // A 401 of the REST API under `/v1/` must also say how to authenticate.
            self.record_failure(case, "the 401 lacks `WWW-Authenticate`", &response);
        }
    }

    async fn expect_success(&mut self, case: &Case, request: Request) {
        let response = self.transport.send(request).await;
        self.check_response(case, &response);
    }

    async fn poll_until_expected(&mut self, case: &Case, request: Request) {
        // After a failure the awaited state may never be reached, so use a shorter timeout.
        let limit = if self.failures == 0 {
            WAIT_LIMIT
        } else {
            WAIT_LIMIT_AFTER_FAILURE
        };
        let mut last_response = None;
        // The timeout error can be ignored, because `check_response` reports the last response as a mismatch.
        let _ = wait::try_until_async("the response matches the row", limit, async || {
            let response = self.transport.send(request.clone()).await;
            let is_expected = case.expected.matches(&response);
            last_response = Some(response);
            is_expected
        })
        .await;
        self.check_response(case, &last_response.unwrap());
    }

    /// Compares a permitted caller's response with the row, and stores its fields in variables.
    fn check_response(&mut self, case: &Case, response: &Response) {
        if !case.expected.matches(response) {
            self.record_failure(
                case,
                "the permitted caller's response differs from the row",
                response,
            );
        }
        let json: Value = serde_json::from_str(&response.body).unwrap_or_default();
        for (name, pointer) in &case.expected.captures {
            match json.pointer(pointer) {
                Some(Value::String(text)) => self.set_variable(name, text),
                Some(value) => self.set_variable(name, value),
                None => {
                    // A placeholder lets the later rows run.
                    self.set_variable(name, "missing");
                    self.record_failure(case, &format!("the response has no `{pointer}`"), response);
                }
            }
        }
    }

    fn record_failure(&mut self, case: &Case, problem: &str, response: &Response) {
        println!(
            "{}: {problem}: {} {:.MAX_BODY_CHARS$}",
            case.label, response.status, response.body
        );
        self.failures += 1;
    }

    /// Replaces each `$name` with the variable's value.
    fn expand(&self, text: &str) -> String {
        let mut parts = text.split('$');
        let mut expanded = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            // Each part follows a `$`, so it begins with a variable's name.
            let name_end = part.find(|c: char| !c.is_ascii_lowercase() && c != '_');
            let (name, rest) = part.split_at(name_end.unwrap_or(part.len()));
            let value = self.variables.get(name);
            expanded += value.unwrap_or_else(|| panic!("unknown variable `${name}` in `{text}`"));
            expanded += rest;
        }
        expanded
    }

    /// Parses a status, followed by any of `$NAME=/POINTER`, `!ABSENT_TEXT` and `PRESENT_TEXT`.
    fn parse_expected_response(&self, column: &str) -> ExpectedResponse {
        let mut words = column.split_whitespace();
        let mut expected = ExpectedResponse {
            status: words.next().and_then(|word| word.parse().ok()).expect("a status"),
            ..ExpectedResponse::default()
        };
        for word in words {
            if let Some((name, pointer)) = word.strip_prefix('$').and_then(|word| word.split_once('=')) {
                expected.captures.insert(name.to_owned(), pointer.to_owned());
            } else if let Some(text) = word.strip_prefix('!') {
                expected.absent.push(self.expand(text));
            } else {
                expected.present.push(self.expand(word));
            }
        }
        expected
    }

    fn build_request(&self, row: &Row) -> Request {
        let route = self.operations.route(&row.operation);
        let column = self.expand(&row.request);
        let mut parameters = self.variables.clone();
        let mut headers = Vec::new();
        let mut query = "";
        let mut rest = column.as_str();

        // Consume the words before the body: `?QUERY`, `PARAMETER=VALUE` and `HEADER:VALUE`.
        while !rest.is_empty() && !rest.starts_with(['{', '<', '@']) {
            let (word, after) = rest.split_once(' ').unwrap_or((rest, ""));
            if word.starts_with('?') {
                query = word;
            } else if let Some((name, value)) = word.split_once('=') {
                parameters.insert(name.to_owned(), value.to_owned());
            } else {
                let (name, value) = word
                    .split_once(':')
                    .expect("PARAMETER=VALUE, ?QUERY or HEADER:VALUE");
                headers.push((name.to_owned(), value.to_owned()));
            }
            rest = after.trim_start();
        }

        // `@NAME` is a body that the test has set, `<TEXT` is plain text, and anything else is JSON.
        let body = match rest.split_at_checked(1) {
            Some(("@", name)) => self.bodies[name].clone(),
            Some(("<", text)) => text.replace("\\n", "\n").into_bytes(),
            _ => rest.as_bytes().to_vec(),
        };
        if !rest.is_empty() {
            headers.push(("content-type".to_owned(), route.media_type));
        }
        Request {
            method: route.method,
            path: fill_path(&route.path, &parameters) + query,
            headers,
            body,
            certificate: None,
        }
    }
}

/// Replaces each `{parameter}` in a path. One without a value becomes `ghost`, a resource that does not exist.
fn fill_path(template: &str, parameters: &BTreeMap<String, String>) -> String {
    let mut segments = Vec::new();
    for segment in template.split('/') {
        if let Some(placeholder) = segment.strip_prefix('{') {
            let value = parameters.get(placeholder.trim_end_matches('}'));
            segments.push(value.map_or("ghost", String::as_str));
        } else {
            segments.push(segment);
        }
    }
    segments.join("/")
}
