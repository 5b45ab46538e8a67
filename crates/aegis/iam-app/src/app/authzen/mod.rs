//! AuthZEN Authorization API 1.0: the same decisions for programs that know nothing of Hearth.
//!
//! A subject is `{type: user|service-account|workload, id}` and a resource `{type: root|organisation|folder|project, id}`
//! with the ids of paths (`web/deployer`, `default/prod`); any other type is a resource of the project that its
//! `properties.project` names, or of the application that defines the type.
//! What is not known is denied, not an error: a caller cannot tell what does not exist from
//! what it may not see. About others, the caller must be allowed to see the bindings of the place.
//!
//! `properties` and `context` are what the asking program says; they serve conditions, and change nobody's rights.

mod target;

use hearth_service::error::{ApiError, ErrorKind, http_status};
use iam_authz::{Context, Node, Question, Subject, decide, on_which, what_can, who_can};
use iam_client::wire::Given;
use iam_client::wire::authzen::{ActionName, Decision, Entity, Found, Semantic, Tuple};
use iam_client::{Denied, OpContext};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use self::target::{Target, find_subject, find_type};
use super::applications::verbs;
use super::ask::{given_context, would_come_by};
use super::paths::{place_path, reason, subject_path};
use super::{Aegis, invalid};

/// Most questions in one request.
const MAX_EVALUATIONS: usize = 100;
/// Most results of a search.
const MAX_RESULTS: usize = 1000;

/// An evaluation or a search. Unknown fields are ignored, as the specification demands.
#[derive(Clone, Debug, Deserialize)]
pub struct AccessRequest {
    subject: Option<Entity>,
    action: Option<Action>,
    resource: Option<Entity>,
    #[serde(default)]
    context: Map<String, Value>,
}

#[derive(Clone, Debug, Deserialize)]
struct Action {
    name: String,
    #[serde(default)]
    properties: Map<String, Value>,
}

impl AccessRequest {
    /// Reads a request.
    ///
    /// # Errors
    /// 400 for a field of the wrong type.
    pub fn parse(fields: Map<String, Value>) -> Result<Self, ApiError> {
        serde_json::from_value(Value::Object(fields))
            .map_err(|error| invalid(format!("invalid evaluation: {error}")))
    }
}

/// The entities that are not being searched for must be identified.
fn require_ids(inputs: &[&Entity]) -> Result<(), ApiError> {
    match inputs.iter().find(|entity| entity.id.is_none()) {
        Some(entity) => Err(invalid(format!(
            "the `{:.60}` of this request requires an id",
            entity.kind
        ))),
        None => Ok(()),
    }
}

/// What the asking program says of the request. What it says in another form is not known.
fn said(context: &Map<String, Value>) -> Given {
    let number = |key: &str| context.get(key).and_then(Value::as_u64);
    Given {
        time_s: number("time_s"),
        source: context
            .get("source")
            .and_then(Value::as_str)
            .and_then(|text| text.parse().ok()),
        mfa_age_s: number("mfa_age_s"),
        ..Given::default()
    }
}

fn known_by(context: &OpContext, subject: &Subject, given: &Given) -> Context {
    if subject == context.actor().subject() {
        return context.actor().context();
    }
    given_context(given, would_come_by(subject))
}

/// Whether the caller may ask about this: about itself always, about others where it may see the bindings. `None`: the
/// place is none that it may see.
fn may_ask(context: &OpContext, subject: Option<&Subject>, node: Node) -> Result<Option<()>, ApiError> {
    if subject == Some(context.actor().subject()) {
        return Ok(Some(()));
    }
    match context.check("iam.binding.list", &node.as_resource()) {
        Ok(_) => Ok(Some(())),
        Err(Denied::Invisible) => Ok(None),
        Err(other) => Err(other.into()),
    }
}

impl Aegis {
    /// One decision.
    ///
    /// # Errors
    /// 400 for a request without its parts, 403 for a question about others where the caller may not see bindings.
    pub fn evaluate(&self, context: &OpContext, asked: &AccessRequest) -> Result<Decision, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let (Some(entity), Some(action), Some(resource)) = (&asked.subject, &asked.action, &asked.resource)
        else {
            return Err(invalid(
                "an evaluation requires a subject, an action and a resource",
            ));
        };
        require_ids(&[entity, resource])?;
        let no = Decision {
            decision: false,
            context: None,
        };
        let subject = find_subject(&snapshot, entity);
        let target = Target::find(&snapshot, resource, &action.name);
        let Some(mut target) = target else { return Ok(no) };
        target.add_properties("subject", &entity.properties);
        target.add_properties("action", &action.properties);
        let permission = target.permission(&action.name);
        let Some(()) = may_ask(context, subject.as_ref(), target.node)? else {
            return Ok(no);
        };
        let Some(subject) = subject else { return Ok(no) };
        let question = Question {
            attributes: target.attributes(),
            ..Question::new(
                &subject,
                &permission,
                &target.resource,
                known_by(context, &subject, &said(&asked.context)),
            )
        };
        self.authorizer().can_decide(question.action)?;
        let decision = decide(snapshot.world(), &question);
        let because: Vec<String> = decision.determining.iter().map(reason).collect();
        Ok(Decision {
            decision: decision.allowed,
            context: (!because.is_empty())
                .then(|| json!({"because": because, "revision": snapshot.revision()})),
        })
    }

    /// Several decisions, in order. Each item takes the fields that it lacks from `defaults`; an invalid one is denied.
    ///
    /// # Errors
    /// 400 for more than a hundred; 403 as [`Self::evaluate`].
    pub fn evaluate_all(
        &self,
        context: &OpContext,
        defaults: &Map<String, Value>,
        items: Vec<Map<String, Value>>,
        semantic: Semantic,
    ) -> Result<Vec<Decision>, ApiError> {
        if items.len() > MAX_EVALUATIONS {
            return Err(invalid(format!(
                "at most {MAX_EVALUATIONS} evaluations are allowed in one request"
            )));
        }
        let mut answers = Vec::with_capacity(items.len());
        for item in items {
            let mut fields = defaults.clone();
            fields.extend(item.into_iter().filter(|(_, value)| !value.is_null()));
            let answer = match AccessRequest::parse(fields)
                .and_then(|request| self.evaluate(context, &request))
            {
                Err(error) if error.kind == ErrorKind::InvalidArgument => Decision {
                    decision: false,
                    context: Some(
                        json!({"error": {"status": http_status(error.kind).as_u16(), "message": error.message}}),
                    ),
                },
                other => other?,
            };
            let is_last = match semantic {
                Semantic::ExecuteAll => false,
                Semantic::DenyOnFirstDeny => !answer.decision,
                Semantic::PermitOnFirstPermit => answer.decision,
            };
            answers.push(answer);
            if is_last {
                break;
            }
        }
        Ok(answers)
    }

    /// Subjects of a type that may do something.
    ///
    /// # Errors
    /// As [`Self::evaluate`].
    pub fn search_subjects(
        &self,
        context: &OpContext,
        asked: &AccessRequest,
    ) -> Result<Found<Tuple>, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let (Some(entity), Some(action), Some(resource)) = (&asked.subject, &asked.action, &asked.resource)
        else {
            return Err(invalid(
                "a subject search requires a subject type, an action and a resource",
            ));
        };
        require_ids(&[resource])?;
        let Some(mut target) = Target::find(&snapshot, resource, &action.name) else {
            return Ok(Found::default());
        };
        target.add_properties("action", &action.properties);
        let Some(()) = may_ask(context, None, target.node)? else {
            return Ok(Found::default());
        };
        let known = given_context(&said(&asked.context), iam_authz::AuthenticatedBy::Token);
        let found = who_can(
            snapshot.world(),
            &target.permission(&action.name),
            &target.resource,
            known,
            target.attributes(),
        );
        let paths = found.iter().map(|one| subject_path(&snapshot, one));
        Ok(tuples(paths, &entity.kind))
    }

    /// The scopes, or an application's listed resources, of a type on which the subject may do something.
    ///
    /// # Errors
    /// As [`Self::evaluate`].
    pub fn search_resources(
        &self,
        context: &OpContext,
        asked: &AccessRequest,
    ) -> Result<Found<Tuple>, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let (Some(entity), Some(action), Some(resource)) = (&asked.subject, &asked.action, &asked.resource)
        else {
            return Err(invalid(
                "a resource search requires a subject, an action and a resource type",
            ));
        };
        require_ids(&[entity])?;
        if let Some((application, kind)) = find_type(&snapshot, &resource.kind, &action.name) {
            let mut one = asked.clone();
            let mut found = Found::default();
            for listed in application.resources.iter().filter(|listed| listed.kind == kind) {
                let kind = resource.kind.clone();
                let id = listed.id.clone();
                one.resource = Some(Entity {
                    kind: kind.clone(),
                    id: Some(id.clone()),
                    properties: Map::new(),
                });
                if self.evaluate(context, &one)?.decision {
                    found.results.push(Tuple { kind, id });
                }
            }
            return Ok(found);
        }
        let Some(subject) = find_subject(&snapshot, entity) else {
            return Ok(Found::default());
        };
        let known = known_by(context, &subject, &said(&asked.context));
        let seen = |node: &Node| {
            subject == *context.actor().subject()
                || context.check("iam.binding.list", &node.as_resource()).is_ok()
        };
        let found = on_which(snapshot.world(), &subject, &action.name, known);
        let paths = found.iter().filter(|node| seen(node)).map(|node| match node {
            Node::Root => "root/root".to_owned(),
            other => place_path(&snapshot, other),
        });
        Ok(tuples(paths, &resource.kind))
    }

    /// What the subject may do to the resource.
    ///
    /// # Errors
    /// As [`Self::evaluate`].
    pub fn search_actions(
        &self,
        context: &OpContext,
        asked: &AccessRequest,
    ) -> Result<Found<ActionName>, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let (Some(entity), Some(resource)) = (&asked.subject, &asked.resource) else {
            return Err(invalid("an action search requires a subject and a resource"));
        };
        require_ids(&[entity, resource])?;
        let subject = find_subject(&snapshot, entity);
        let target = Target::find(&snapshot, resource, "");
        let Some(mut target) = target else {
            return Ok(Found::default());
        };
        target.add_properties("subject", &entity.properties);
        let Some(()) = may_ask(context, subject.as_ref(), target.node)? else {
            return Ok(Found::default());
        };
        let Some(subject) = subject else {
            return Ok(Found::default());
        };
        let known = known_by(context, &subject, &said(&asked.context));
        let may = |verb: &&str| {
            let permission = target.permission(verb);
            let question = Question::new(&subject, &permission, &target.resource, known);
            decide(
                snapshot.world(),
                &Question {
                    attributes: target.attributes(),
                    ..question
                },
            )
            .allowed
        };
        let found = match target.application {
            Some((application, kind)) => verbs(application, kind).filter(may).collect(),
            None => what_can(
                snapshot.world(),
                &subject,
                &target.resource,
                known,
                target.attributes(),
            ),
        };
        let results = found.into_iter().map(|name| ActionName {
            name: name.to_owned(),
        });
        Ok(Found {
            results: results.collect(),
        })
    }
}

/// The paths of that type, as AuthZEN writes them, sorted.
fn tuples(paths: impl Iterator<Item = String>, kind: &str) -> Found<Tuple> {
    let mut results: Vec<Tuple> = paths
        .filter_map(|path| {
            let (found, id) = path.split_once('/')?;
            (found == kind).then(|| Tuple {
                kind: found.to_owned(),
                id: id.to_owned(),
            })
        })
        .collect();
    results.sort_by(|a, b| a.id.cmp(&b.id));
    results.truncate(MAX_RESULTS);
    Found { results }
}
