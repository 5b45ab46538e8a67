//! AuthZEN Authorization API 1.0: the same decisions for programs that know nothing of Hearth.
//!
//! A subject is `{type: user|service-account|workload, id}` and a resource `{type: root|organisation|folder|project, id}`
//! with the ids of paths (`web/deployer`, `default/prod`); any other type is a resource of the project that its
//! `properties.project` names. What is not known is denied, not an error: a caller cannot tell what does not exist from
//! what it may not see. About others, the caller must be allowed to see the bindings of the place.
//!
//! `properties` and `context` are what the asking program says; they serve conditions, and change nobody's rights.

use std::collections::BTreeMap;

use hearth_service::error::ApiError;
use iam_authz::{
    Attributes, Context, Node, Question, ResourceRef, Subject, decide, on_which, what_can, who_can,
};
use iam_client::wire::Given;
use iam_client::wire::authzen::{
    ActionName, Decision, Entity, Evaluation, Evaluations, EvaluationsAnswer, Found, Semantic, Tuple,
};
use iam_client::{Denied, OpContext, Snapshot};

use super::ask::{given_context, would_come_by};
use super::paths::{parse_place, parse_subject, place_path, reason, subject_path};
use super::{Aegis, invalid};

/// Most questions in one request.
const MAX_EVALUATIONS: usize = 100;
/// Most results of a search.
const MAX_RESULTS: usize = 1000;
/// Kinds of resources that live in projects, as policies see them: one name, since no policy looks at it.
const OTHER: &str = "resource";

/// A resource that was found, with what was said of it.
struct Target {
    node: Node,
    resource: ResourceRef,
    name: Option<String>,
    tags: Option<BTreeMap<String, String>>,
}

impl Target {
    fn attributes(&self) -> Attributes<'_> {
        Attributes {
            name: self.name.as_deref(),
            tags: self.tags.as_ref(),
        }
    }
}

fn find_subject(snapshot: &Snapshot, entity: &Entity) -> Option<Subject> {
    if entity.kind == "group" {
        return None;
    }
    parse_subject(snapshot, &format!("{}/{}", entity.kind, entity.id.as_deref()?)).ok()
}

fn find_target(snapshot: &Snapshot, entity: &Entity) -> Option<Target> {
    let id = entity.id.as_deref()?;
    let text = |key: &str| entity.properties.get(key).and_then(serde_json::Value::as_str);
    let (node, resource) = match entity.kind.as_str() {
        "root" => (Node::Root, ResourceRef::Root),
        "organisation" | "folder" | "project" => {
            let node = parse_place(snapshot, &format!("{}/{id}", entity.kind)).ok()?;
            (node, node.as_resource())
        }
        _ => {
            let project = snapshot
                .world()
                .project_by_name(&text("project")?.parse().ok()?)?
                .0;
            let child = ResourceRef::Child {
                project,
                kind: OTHER,
                id: format!("{}/{id}", entity.kind),
            };
            (Node::Project(project), child)
        }
    };
    let tags = entity.properties.get("tags").cloned();
    Some(Target {
        node,
        resource,
        name: text("name").map(str::to_owned),
        tags: tags.and_then(|tags| serde_json::from_value(tags).ok()),
    })
}

/// What the asking program says of the request. What it says in another form is not known.
fn said(context: &serde_json::Map<String, serde_json::Value>) -> Given {
    let number = |key: &str| context.get(key).and_then(serde_json::Value::as_u64);
    Given {
        time_s: number("time_s"),
        source: context
            .get("source")
            .and_then(serde_json::Value::as_str)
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
    pub fn evaluate(&self, context: &OpContext, asked: &Evaluation) -> Result<Decision, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let (Some(entity), Some(action), Some(resource)) = (&asked.subject, &asked.action, &asked.resource)
        else {
            return Err(invalid(
                "an evaluation requires a subject, an action and a resource",
            ));
        };
        if entity.id.is_none() || resource.id.is_none() {
            return Err(invalid(
                "the subject and the resource of an evaluation require an id",
            ));
        }
        let no = Decision {
            decision: false,
            context: None,
        };
        let (subject, target) = (find_subject(&snapshot, entity), find_target(&snapshot, resource));
        let Some(target) = target else { return Ok(no) };
        let Some(()) = may_ask(context, subject.as_ref(), target.node)? else {
            return Ok(no);
        };
        let Some(subject) = subject else { return Ok(no) };
        let question = Question {
            attributes: target.attributes(),
            ..Question::new(
                &subject,
                &action.name,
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
                .then(|| serde_json::json!({"because": because, "revision": snapshot.revision()})),
        })
    }

    /// Several decisions, in order; parts that a question lacks are those of the request.
    ///
    /// # Errors
    /// As [`Self::evaluate`]; 400 for more than a hundred.
    pub fn evaluate_all(
        &self,
        context: &OpContext,
        asked: &Evaluations,
    ) -> Result<EvaluationsAnswer, ApiError> {
        if asked.evaluations.len() > MAX_EVALUATIONS {
            return Err(invalid(format!(
                "at most {MAX_EVALUATIONS} evaluations are allowed in one request"
            )));
        }
        let filled = |one: &Evaluation| Evaluation {
            subject: one.subject.clone().or_else(|| asked.defaults.subject.clone()),
            action: one.action.clone().or_else(|| asked.defaults.action.clone()),
            resource: one.resource.clone().or_else(|| asked.defaults.resource.clone()),
            context: if one.context.is_empty() {
                asked.defaults.context.clone()
            } else {
                one.context.clone()
            },
        };
        let semantic = asked.options.as_ref().map(|options| options.evaluations_semantic);
        let mut answers = Vec::with_capacity(asked.evaluations.len());
        for one in &asked.evaluations {
            let answer = self.evaluate(context, &filled(one))?;
            let is_last = match semantic.unwrap_or_default() {
                Semantic::ExecuteAll => false,
                Semantic::DenyOnFirstDeny => !answer.decision,
                Semantic::PermitOnFirstPermit => answer.decision,
            };
            answers.push(answer);
            if is_last {
                break;
            }
        }
        Ok(EvaluationsAnswer { evaluations: answers })
    }

    /// Subjects of a type that may do something.
    ///
    /// # Errors
    /// As [`Self::evaluate`].
    pub fn search_subjects(&self, context: &OpContext, asked: &Evaluation) -> Result<Found<Tuple>, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let (Some(entity), Some(action), Some(resource)) = (&asked.subject, &asked.action, &asked.resource)
        else {
            return Err(invalid(
                "a subject search requires a subject type, an action and a resource",
            ));
        };
        let Some(target) = find_target(&snapshot, resource) else {
            return Ok(Found::default());
        };
        let Some(()) = may_ask(context, None, target.node)? else {
            return Ok(Found::default());
        };
        let known = given_context(&said(&asked.context), iam_authz::AuthenticatedBy::Token);
        let found = who_can(
            snapshot.world(),
            &action.name,
            &target.resource,
            known,
            target.attributes(),
        );
        let paths = found.iter().map(|one| subject_path(&snapshot, one));
        Ok(tuples(paths, &entity.kind))
    }

    /// Places of a type where the subject may do something.
    ///
    /// # Errors
    /// As [`Self::evaluate`].
    pub fn search_resources(
        &self,
        context: &OpContext,
        asked: &Evaluation,
    ) -> Result<Found<Tuple>, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let (Some(entity), Some(action), Some(resource)) = (&asked.subject, &asked.action, &asked.resource)
        else {
            return Err(invalid(
                "a resource search requires a subject, an action and a resource type",
            ));
        };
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
        asked: &Evaluation,
    ) -> Result<Found<ActionName>, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let (Some(entity), Some(resource)) = (&asked.subject, &asked.resource) else {
            return Err(invalid("an action search requires a subject and a resource"));
        };
        let (subject, target) = (find_subject(&snapshot, entity), find_target(&snapshot, resource));
        let Some(target) = target else {
            return Ok(Found::default());
        };
        let Some(()) = may_ask(context, subject.as_ref(), target.node)? else {
            return Ok(Found::default());
        };
        let Some(subject) = subject else {
            return Ok(Found::default());
        };
        let known = known_by(context, &subject, &said(&asked.context));
        let found = what_can(
            snapshot.world(),
            &subject,
            &target.resource,
            known,
            target.attributes(),
        );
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
