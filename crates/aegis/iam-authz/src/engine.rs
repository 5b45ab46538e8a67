//! The Cedar adapter, which evaluates one request against the policies and entities of its *slice*: the
//! few policies that can match the request.
//!
//! A *scope* ([`Node`]) is the root, an organisation, a folder or a project. Hearth's records become Cedar
//! policies as follows:
//!
//! - A role, built-in or custom, is an action group `role/NAME`, and a template that permits that group.
//! - A binding without a condition is a link of its role's template. A template has no slot for a condition,
//!   so a binding with a condition is a policy of its own.
//! - A deny policy is a `forbid` policy.
//! - A permission boundary is a `forbid` policy for everything outside its [`Cap`]: one role on one scope.
//!
//! No policy lists the actions of a custom role. Instead, each request names the roles that include its
//! action as parents of that action, so editing a role changes no policy.
//!
//! A function here that builds a Cedar value returns `None` if Cedar rejects it. That never allows a request.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::{Arc, LazyLock};

use cedar_policy::{
    Authorizer, Context as CedarContext, Decision as CedarDecision, Entities, Entity, EntityId,
    EntityTypeName, EntityUid, Policy, PolicyId, PolicySet, Request, RestrictedExpression, SlotId, Template,
};
use hearth_types::{BindingId, DenyId, PrincipalId, RoleId};

use crate::condition::{address_bits, ordered_halves};
use crate::policies::{BindingEntry, DenyEntry};
use crate::{ACTIONS, Binding, Cap, Condition, Deny, Node, ResourceRef, Role, RoleRef, Subject, World};

/// The Cedar schema. A test validates the policies against it in strict mode.
pub const SCHEMA: &str = include_str!("schema.cedarschema");

pub(crate) const EVERYONE_SIGNED_IN: &str = "everyone-signed-in";
/// The platform policy that permits everything to a root shell on a cluster host.
pub(crate) const BREAK_GLASS: &str = "break-glass";

/// The name and Cedar text of the *platform policies*, which are part of every slice.
pub const PLATFORM_POLICIES: &[(&str, &str)] = &[
    (
        "disabled-principal",
        "forbid(principal, action, resource) when { principal has disabled && principal.disabled };",
    ),
    (
        EVERYONE_SIGNED_IN,
        "permit(principal, action in Iam::Action::\"everyone\", resource);",
    ),
    (
        // A host's root shell has access to the cluster's keys anyway. The policy requires a certificate, so
        // that no token can impersonate that shell.
        BREAK_GLASS,
        "permit(principal == Iam::Workload::\"operator/root\", action, resource) \
         when { context.authenticated_by == \"certificate\" };",
    ),
];

/// The single Cedar action that stands for every permission that an application defines.
///
/// Cedar need not tell those permissions apart. A slice holds only the roles and deny policies that cover the
/// requested permission, so that distinction is made before Cedar runs.
pub(crate) const APPLICATION_ACTION: &str = "application";

/// How the caller authenticated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AuthenticatedBy {
    /// An access token.
    Token,
    /// A client certificate.
    Certificate,
}

/// Request attributes that policies can test. The server fills them in, never from the request body. An
/// unknown attribute is left absent, and conditions on it are false.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Context {
    pub authenticated_by: AuthenticatedBy,
    /// The server's Unix time, in seconds.
    pub time_s: Option<u64>,
    /// The source address of the caller's connection.
    pub source: Option<IpAddr>,
    /// Seconds since the caller presented a second factor.
    pub mfa_age_s: Option<u64>,
    /// The role and scope to which the caller's token is limited.
    pub cap: Option<Cap>,
}

impl Context {
    /// Creates a context with no optional attributes.
    #[must_use]
    pub const fn new(authenticated_by: AuthenticatedBy) -> Self {
        Self {
            authenticated_by,
            time_s: None,
            source: None,
            mfa_age_s: None,
            cap: None,
        }
    }
}

/// Resource attributes that policies can test. They must come from the service's store, never from the
/// request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attributes<'a> {
    pub name: Option<&'a str>,
    pub tags: Option<&'a BTreeMap<String, String>>,
}

/// Identifies a policy that determined a decision.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PolicyRef {
    Binding(BindingId),
    /// A deny policy.
    Deny(DenyId),
    /// The permission boundary of this principal.
    Boundary(PrincipalId),
    /// The limit in the caller's token ([`Context::cap`]).
    TokenScope,
    /// A platform policy, by its name.
    Platform(&'static str),
}

/// Cedar's decision and the policies that determined it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub(crate) allowed: bool,
    pub(crate) determining: Vec<PolicyRef>,
}

/// The caller as Cedar sees it.
pub(crate) struct Caller<'a> {
    /// The caller, followed by all groups that it belongs to directly or indirectly.
    pub(crate) subjects: &'a [Subject],
    pub(crate) disabled: bool,
}

/// The action and resource of a request.
pub(crate) struct Target<'a> {
    pub(crate) action: &'a str,
    pub(crate) resource: &'a ResourceRef,
    /// The resource's scope and all its ancestors.
    pub(crate) chain: &'a [Node],
    pub(crate) attributes: Attributes<'a>,
}

/// The policies that are evaluated for one request, in addition to the platform policies.
pub(crate) struct Slice<'a> {
    pub(crate) bindings: Vec<&'a Arc<BindingEntry>>,
    pub(crate) denies: Vec<&'a Arc<DenyEntry>>,
    pub(crate) boundary: Option<&'a Policy>,
    /// The custom roles that these policies refer to and that include the action.
    pub(crate) roles: BTreeSet<RoleId>,
}

pub(crate) struct Engine {
    authorizer: Authorizer,
    /// Denies everything. It replaces a forbid that fails to compile, so that the failure cannot allow a
    /// request.
    deny_all: Policy,
    /// The platform policies and the templates of the built-in roles.
    base: PolicySet,
    /// The parsed form of each name in [`ENTITY_TYPES`].
    types: HashMap<&'static str, EntityTypeName>,
    action_type: EntityTypeName,
    /// The entity of each built-in permission and of [`APPLICATION_ACTION`], by name.
    actions: HashMap<&'static str, Entity>,
}

pub(crate) static ENGINE: LazyLock<Engine> = LazyLock::new(|| {
    #[expect(
        clippy::expect_used,
        reason = "the texts are constants of this file; a test parses and validates them"
    )]
    Engine::new().expect("the built-in policies parse")
});

const ENTITY_TYPES: [&str; 9] = [
    "User",
    "ServiceAccount",
    "Group",
    "Workload",
    "Root",
    "Organisation",
    "Folder",
    "Project",
    "Resource",
];

fn template_text(role: RoleRef) -> String {
    format!("permit(principal in ?principal, action in Iam::Action::\"role/{role}\", resource in ?resource);")
}

fn template_id(role: RoleRef) -> PolicyId {
    PolicyId::new(format!("role/{role}"))
}

/// Compiles the template of a custom role.
pub(crate) fn compile_role(id: RoleId) -> Option<Template> {
    let role = RoleRef::Custom(id);
    Template::parse(Some(template_id(role)), template_text(role)).ok()
}

/// Compiles a binding that has a condition. Returns `None` if the condition is invalid.
pub(crate) fn compile_binding(binding: &Binding, condition: &Condition) -> Option<Policy> {
    condition.check().ok()?;
    let principal = ENGINE.subject_uid(&binding.subject)?;
    let role = binding.role;
    let scope = ENGINE.node_uid(&binding.node)?;
    let when = condition.to_cedar();
    let text = format!(
        "permit(principal in {principal}, action in Iam::Action::\"role/{role}\", resource in {scope}) \
         when {{ {when} }};"
    );
    let id = PolicyId::new(format!("binding/{}", binding.id));
    Policy::parse(Some(id), text).ok()
}

/// Parses a `forbid` policy. `text` is `None` if it could not be built. In that case, or if the text does not
/// parse, the result forbids everything.
fn parse_or_deny_all(id: PolicyId, text: Option<String>) -> Policy {
    if let Some(text) = text
        && let Ok(policy) = Policy::parse(Some(id.clone()), text)
    {
        return policy;
    }
    ENGINE.deny_all.new_id(id)
}

/// Compiles a deny policy. If that fails, the result denies every request whose slice includes it.
pub(crate) fn compile_deny(deny: &Deny) -> Policy {
    let id = PolicyId::new(format!("deny/{}", deny.id));
    parse_or_deny_all(id, deny_policy_text(deny))
}

/// Returns a Cedar expression that tests whether the principal is one of `subjects` or a member of one.
fn principal_in(subjects: &[Subject]) -> Option<String> {
    let mut uids = Vec::new();
    for subject in subjects {
        uids.push(ENGINE.subject_uid(subject)?.to_string());
    }
    Some(format!("principal in [{}]", uids.join(", ")))
}

fn deny_policy_text(deny: &Deny) -> Option<String> {
    // `APPLICATION_ACTION` stands for all application permissions, yet it is always listed. That does not
    // forbid too much: a request's slice includes this policy only if it covers the requested permission.
    let actions: Vec<String> = ACTIONS
        .iter()
        .filter(|action| deny.covers(action.name))
        .map(|action| action.name)
        .chain([APPLICATION_ACTION])
        .map(|name| format!("Iam::Action::\"{name}\""))
        .collect();
    let applies_to_everyone = deny.subjects.is_empty();
    let when = if applies_to_everyone {
        "true".to_owned()
    } else {
        principal_in(&deny.subjects)?
    };

    // Any one exemption lifts the denial. A host's root shell is always exempt, so that an operator can
    // recover a cluster that has locked itself out.
    let is_root_shell =
        "(principal == Iam::Workload::\"operator/root\" && context.authenticated_by == \"certificate\")";
    let mut exemptions = vec![is_root_shell.to_owned()];
    if !deny.except.is_empty() {
        let is_excepted = principal_in(&deny.except)?;
        exemptions.push(format!("({is_excepted})"));
    }
    // An invalid condition is left out, so that it never lifts the denial.
    if let Some(condition) = &deny.unless
        && condition.check().is_ok()
    {
        exemptions.push(format!("({})", condition.to_cedar()));
    }

    let actions = actions.join(", ");
    let scope = ENGINE.node_uid(&deny.node)?;
    let unless = exemptions.join(" || ");
    Some(format!(
        "forbid(principal, action in [{actions}], resource in {scope}) when {{ {when} }} unless {{ {unless} }};"
    ))
}

/// Compiles a permission boundary. If that fails, the result denies everything.
pub(crate) fn compile_boundary(subject: &Subject, id: PrincipalId, cap: &Cap) -> Policy {
    let policy_id = PolicyId::new(format!("boundary/{id}"));
    parse_or_deny_all(policy_id, cap_text(subject, cap))
}

/// Returns a Cedar policy that forbids `subject` everything outside the role and scope of `cap`.
pub(crate) fn cap_text(subject: &Subject, cap: &Cap) -> Option<String> {
    let principal = ENGINE.subject_uid(subject)?;
    let role = cap.role;
    let scope = ENGINE.node_uid(&cap.node)?;
    Some(format!(
        "forbid(principal == {principal}, action, resource) \
         unless {{ action in Iam::Action::\"role/{role}\" && resource in {scope} }};"
    ))
}

type BuildError = Box<dyn std::error::Error>;

impl Engine {
    fn new() -> Result<Self, BuildError> {
        let mut types = HashMap::new();
        for name in ENTITY_TYPES {
            types.insert(name, EntityTypeName::from_str(&format!("Iam::{name}"))?);
        }
        let action_type = EntityTypeName::from_str("Iam::Action")?;
        let actions = action_entities(&action_type);
        Ok(Self {
            authorizer: Authorizer::new(),
            deny_all: Policy::parse(None, "forbid(principal, action, resource);")?,
            action_type,
            base: base_policies()?,
            types,
            actions,
        })
    }

    /// Returns the entity of a built-in permission. Any other name is taken as an application's permission.
    fn action(&self, name: &str) -> Option<&Entity> {
        self.actions
            .get(name)
            .or_else(|| self.actions.get(APPLICATION_ACTION))
    }

    fn uid(&self, kind: &'static str, id: &str) -> Option<EntityUid> {
        let type_name = self.types.get(kind)?.clone();
        Some(EntityUid::from_type_name_and_id(type_name, EntityId::new(id)))
    }

    pub(crate) fn subject_uid(&self, subject: &Subject) -> Option<EntityUid> {
        match subject {
            Subject::User(id) => self.uid("User", &id.to_string()),
            Subject::ServiceAccount(id) => self.uid("ServiceAccount", &id.to_string()),
            Subject::Group(id) => self.uid("Group", &id.to_string()),
            Subject::Workload(path) => self.uid("Workload", path),
        }
    }

    pub(crate) fn node_uid(&self, node: &Node) -> Option<EntityUid> {
        match node {
            Node::Root => self.uid("Root", "root"),
            Node::Organisation(id) => self.uid("Organisation", &id.to_string()),
            Node::Folder(id) => self.uid("Folder", &id.to_string()),
            Node::Project(id) => self.uid("Project", &id.to_string()),
        }
    }

    pub(crate) fn resource_uid(&self, resource: &ResourceRef) -> Option<EntityUid> {
        match resource {
            ResourceRef::Child { kind, id, .. } => self.uid("Resource", &format!("{kind}/{id}")),
            other => self.node_uid(&other.node()),
        }
    }

    /// Evaluates a request against its slice. `None` indicates a bug, such as a malformed entity, and callers
    /// treat it as a denial.
    pub(crate) fn evaluate_slice(
        &self,
        world: &World,
        caller: &Caller<'_>,
        target: &Target<'_>,
        context: &Context,
        slice: &Slice<'_>,
    ) -> Option<Verdict> {
        let mut policies = self.base.clone();
        for role in &slice.roles {
            let template = world.role_entry(*role)?.template.clone();
            policies.add_template(template).ok()?;
        }
        for entry in &slice.bindings {
            self.add_binding(&mut policies, entry)?;
        }
        for entry in &slice.denies {
            policies.add(entry.policy.clone()).ok()?;
        }
        if let Some(boundary) = slice.boundary {
            policies.add(boundary.clone()).ok()?;
        }

        let entities = self.entities(caller, target, &slice.roles)?;
        let subject = caller.subjects.first()?;
        self.evaluate(subject, target, context, &policies, &entities)
    }

    /// Runs Cedar on the given policies and entities.
    pub(crate) fn evaluate(
        &self,
        subject: &Subject,
        target: &Target<'_>,
        context: &Context,
        policies: &PolicySet,
        entities: &Entities,
    ) -> Option<Verdict> {
        let action = self.action(target.action)?.uid();
        let context = cedar_context(context, &target.attributes)?;
        let principal = self.subject_uid(subject)?;
        let resource = self.resource_uid(target.resource)?;
        let no_schema = None;
        let request = Request::new(principal, action, resource, context, no_schema).ok()?;
        let response = self.authorizer.is_authorized(&request, policies, entities);
        // Cedar skips a policy that fails to evaluate. Skipping a forbid could allow the request, so any
        // error denies.
        let has_errors = response.diagnostics().errors().next().is_some();
        let mut determining: Vec<PolicyRef> =
            response.diagnostics().reason().filter_map(policy_ref).collect();
        determining.sort();
        Some(Verdict {
            allowed: response.decision() == CedarDecision::Allow && !has_errors,
            determining,
        })
    }

    /// Adds the binding's permit to `policies`, which must already hold the template of its role. Returns
    /// `None` if Cedar rejects the permit.
    pub(crate) fn add_binding(&self, policies: &mut PolicySet, entry: &BindingEntry) -> Option<()> {
        if let Some(conditional_policy) = &entry.policy {
            return policies.add(conditional_policy.clone()).ok();
        }
        let binding = &entry.binding;
        let slots = HashMap::from([
            (SlotId::principal(), self.subject_uid(&binding.subject)?),
            (SlotId::resource(), self.node_uid(&binding.node)?),
        ]);
        let id = PolicyId::new(format!("binding/{}", binding.id));
        policies.link(template_id(binding.role), id, slots).ok()
    }

    /// Returns the action's entity. Its parents are the built-in roles that include it, and `custom_roles`.
    pub(crate) fn action_entity(&self, action: &str, custom_roles: &BTreeSet<RoleId>) -> Option<Entity> {
        let base_entity = self.action(action)?;
        if custom_roles.is_empty() {
            return Some(base_entity.clone());
        }
        let (uid, _attributes, mut parents) = base_entity.clone().into_inner();
        for id in custom_roles {
            let name = format!("role/{}", RoleRef::Custom(*id));
            parents.insert(EntityUid::from_type_name_and_id(
                self.action_type.clone(),
                EntityId::new(name),
            ));
        }
        Some(Entity::new_no_attrs(uid, parents))
    }

    #[cfg(test)]
    pub(crate) fn base(&self) -> &PolicySet {
        &self.base
    }

    pub(crate) fn principal_entity(
        &self,
        subject: &Subject,
        disabled: bool,
        parents: HashSet<EntityUid>,
    ) -> Option<Entity> {
        let attrs = match subject {
            Subject::User(_) | Subject::ServiceAccount(_) => {
                HashMap::from([("disabled".to_owned(), RestrictedExpression::new_bool(disabled))])
            }
            Subject::Group(_) | Subject::Workload(_) => HashMap::new(),
        };
        Entity::new(self.subject_uid(subject)?, attrs, parents).ok()
    }

    /// Returns the only three entities that a request needs: its principal, its resource and its action.
    fn entities(
        &self,
        caller: &Caller<'_>,
        target: &Target<'_>,
        custom_roles: &BTreeSet<RoleId>,
    ) -> Option<Entities> {
        let (subject, groups) = caller.subjects.split_first()?;
        let groups = groups
            .iter()
            .map(|group| self.subject_uid(group))
            .collect::<Option<HashSet<_>>>()?;
        let principal = self.principal_entity(subject, caller.disabled, groups)?;

        let uid = self.resource_uid(target.resource)?;
        // List all ancestors as direct parents, so that Cedar needs no intermediate entities.
        let mut ancestors = target
            .chain
            .iter()
            .map(|node| self.node_uid(node))
            .collect::<Option<HashSet<_>>>()?;
        // A resource that is a scope is in its own chain, but must not be its own parent.
        ancestors.remove(&uid);
        let resource = Entity::new_no_attrs(uid, ancestors);

        let action = self.action_entity(target.action, custom_roles)?;
        let no_schema = None;
        Entities::from_entities([principal, resource, action], no_schema).ok()
    }
}

/// Builds the `context` record that conditions test. An unknown attribute is left out.
fn cedar_context(context: &Context, attributes: &Attributes<'_>) -> Option<CedarContext> {
    let text = |text: &str| RestrictedExpression::new_string(text.to_owned());
    let authenticated_by = match context.authenticated_by {
        AuthenticatedBy::Token => "token",
        AuthenticatedBy::Certificate => "certificate",
    };
    let mut pairs = vec![("authenticated_by", text(authenticated_by))];

    let number = RestrictedExpression::new_long;
    if let Some(time_s) = context.time_s.and_then(|time_s| i64::try_from(time_s).ok()) {
        let minute_of_day = time_s / 60 % (24 * 60);
        pairs.push(("time", number(time_s)));
        pairs.push(("minute", number(minute_of_day)));
    }
    if let Some(age_s) = context.mfa_age_s.and_then(|age_s| i64::try_from(age_s).ok()) {
        pairs.push(("mfa_age", number(age_s)));
    }
    if let Some(source) = context.source.map(|source| source.to_canonical()) {
        let bits = address_bits(source);
        if source.is_ipv4() {
            let address = i64::try_from(bits).ok()?;
            pairs.push(("ip4", number(address)));
        } else {
            // Cedar's integers have only 64 bits, so an IPv6 address takes two attributes.
            let (high, low) = ordered_halves(bits);
            pairs.push(("ip6h", number(high)));
            pairs.push(("ip6l", number(low)));
        }
    }

    if let Some(name) = attributes.name {
        pairs.push(("name", text(name)));
    }
    if let Some(tags) = attributes.tags {
        let tags = tags.iter().map(|(key, value)| text(&format!("{key}={value}")));
        pairs.push(("tags", RestrictedExpression::new_set(tags)));
    }
    CedarContext::from_pairs(pairs.into_iter().map(|(name, value)| (name.to_owned(), value))).ok()
}

/// Builds the entity of each permission. Its parents are the action groups that include it.
fn action_entities(action_type: &EntityTypeName) -> HashMap<&'static str, Entity> {
    let action_uid = |id: &str| EntityUid::from_type_name_and_id(action_type.clone(), EntityId::new(id));
    let mut actions = HashMap::new();
    for action in ACTIONS {
        let mut parents: HashSet<EntityUid> = Role::ALL
            .into_iter()
            .filter(|role| action.min_role <= *role)
            .map(|role| action_uid(&format!("role/{role}")))
            .collect();
        if action.granted_to_everyone {
            parents.insert(action_uid("everyone"));
        }
        actions.insert(
            action.name,
            Entity::new_no_attrs(action_uid(action.name), parents),
        );
    }

    // Of the built-in roles, only `admin` has the applications' permissions.
    let admin = HashSet::from([action_uid(&format!("role/{}", Role::Admin))]);
    let application_action = Entity::new_no_attrs(action_uid(APPLICATION_ACTION), admin);
    actions.insert(APPLICATION_ACTION, application_action);
    actions
}

fn base_policies() -> Result<PolicySet, BuildError> {
    let mut base = PolicySet::new();
    for (name, text) in PLATFORM_POLICIES {
        let id = PolicyId::new(format!("platform/{name}"));
        let policy = Policy::parse(Some(id), text)?;
        base.add(policy)?;
    }
    for role in Role::ALL {
        let role = RoleRef::BuiltIn(role);
        let template = Template::parse(Some(template_id(role)), template_text(role))?;
        base.add_template(template)?;
    }
    Ok(base)
}

/// Converts a policy ID of the form `KIND/ID` back to the record that the policy was compiled from.
fn policy_ref(id: &PolicyId) -> Option<PolicyRef> {
    let text: &str = id.as_ref();
    match text.split_once('/')? {
        ("binding", id) => id.parse().ok().map(PolicyRef::Binding),
        ("deny", id) => id.parse().ok().map(PolicyRef::Deny),
        ("boundary", id) => id.parse().ok().map(PolicyRef::Boundary),
        // The tests' reference implementation expresses a token's cap as a policy with the ID `scope/token`.
        // Outside tests, the cap is checked without Cedar.
        ("scope", _) => Some(PolicyRef::TokenScope),
        // Look the name up to get it as a `&'static str`.
        ("platform", name) => PLATFORM_POLICIES
            .iter()
            .find(|(policy_name, _)| *policy_name == name)
            .map(|(policy_name, _)| PolicyRef::Platform(policy_name)),
        _ => None,
    }
}
