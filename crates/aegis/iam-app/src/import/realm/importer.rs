//! Imports a Keycloak realm.
//!
//! A dry run first plans the import on a copy of the policy snapshot, which holds the users, groups and role
//! bindings. The plan is then written, unless the caller asked only for the dry run.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use hearth_service::error::ApiError;
use hearth_types::PrincipalId;
use iam_authz::Subject;
use iam_client::wire::people::{ImportOptions, ImportOutcome, ImportReport};
use iam_client::{OpContext, Snapshot};

use super::clients::RealmPlan;
use super::dry_run::DryRun;
use super::file::{Realm, is_built_in};
use super::groups::Groups;
use super::reader;
use super::skipped::Skipped;
use crate::aegis::Aegis;
use crate::import::limits::{limit_invitations, limit_plain_passwords, run_blocking};
use crate::import::writer::{stored_hash, write_users};
use crate::mutate::WithRevision;
use crate::openid::client_settings::require_client_scopes;
use crate::openid::clients::Client;
use crate::policy::checks::require_administrator;
use crate::policy::members::direct_groups;
use crate::policy::provision::GroupSpec;
use crate::store::realm_records::{
    CLIENT_SCOPES, ClientScopeRecord, REALMS, RealmRecord, client_scopes_prefix,
};
use crate::store::user_records::{DELETED_PROJECTS, DeletedProjectRecord, USER_DATA};
use crate::users::admin::Target;
use crate::users::groups::plan_group;

/// Reports the users that an earlier import of the realm created, and that the file lacks.
fn report_absent_users(dry_run: &mut DryRun<'_>, snapshot: &Snapshot) {
    // A file without any users says nothing about who has left.
    if dry_run.seen_ids.is_empty() {
        return;
    }
    // Planning has removed the file's users from `previous_imports`, so the remaining ones are absent.
    let mut absent_names = BTreeSet::new();
    for (id, record) in &dry_run.previous_imports {
        if record.realm == dry_run.realm.realm
            && let Some(name) = snapshot.name_of(*id)
        {
            absent_names.insert(name);
        }
    }
    for name in absent_names {
        dry_run.skipped.add(
            "user",
            name,
            "was imported earlier and is not in the file; delete or disable it",
        );
    }
}

pub(crate) struct RealmImporter<'a> {
    aegis: &'a Aegis,
}

impl<'a> RealmImporter<'a> {
    pub(crate) const fn new(aegis: &'a Aegis) -> Self {
        Self { aegis }
    }

    /// Returns the IDs that role bindings, deny policies, clients and deleted projects refer to. A new user
    /// with such an ID would inherit those references.
    async fn reserved_ids(
        &self,
        snapshot: &Snapshot,
        clients: &[Client],
    ) -> Result<HashSet<PrincipalId>, ApiError> {
        let world = snapshot.world();
        let named_in_denies = world
            .denies()
            .flat_map(|deny| deny.subjects.iter().chain(&deny.except));
        let mut ids: HashSet<_> = world
            .bindings()
            .map(|binding| &binding.subject)
            .chain(named_in_denies)
            .filter_map(Subject::id)
            .collect();
        ids.extend(clients.iter().map(Client::service_subject));
        for stored in self.aegis.store().list(DELETED_PROJECTS).await? {
            let project: DeletedProjectRecord = stored.read()?;
            ids.extend(
                project
                    .bindings
                    .iter()
                    .filter_map(|(_, binding)| binding.subject.id()),
            );
        }
        Ok(ids)
    }

    /// Reads the records below `prefix`, by key.
    async fn stored_records<T: serde::de::DeserializeOwned>(
        &self,
        prefix: &str,
    ) -> Result<HashMap<String, WithRevision<T>>, ApiError> {
        let mut records = HashMap::new();
        for stored in self.aegis.store().list(prefix).await? {
            let record = WithRevision {
                value: stored.read()?,
                revision: stored.mod_revision,
            };
            records.insert(stored.key, record);
        }
        Ok(records)
    }

    /// Loads what the dry run needs.
    async fn begin_dry_run<'r>(
        &self,
        context: &'r OpContext,
        realm: &'r Realm,
        snapshot: &Snapshot,
        existing_clients: &[Client],
    ) -> Result<DryRun<'r>, ApiError> {
        let realms = self.stored_records::<RealmRecord>(REALMS).await?.into_values();
        let scopes_prefix = if realm.is_hearth_export() {
            CLIENT_SCOPES.to_owned()
        } else {
            client_scopes_prefix(Some(&realm.realm))
        };
        let service_accounts = realm
            .users
            .iter()
            .filter_map(|user| Some((user.service_account_client_id.as_deref()?, user)));
        let existing_scopes = self.stored_records::<ClientScopeRecord>(&scopes_prefix).await?;
        let mut scope_counts = HashMap::new();
        for scope in existing_scopes.values() {
            *scope_counts.entry(scope.value.realm.clone()).or_default() += 1;
        }
        let has_realms = require_client_scopes(snapshot).is_ok();
        Ok(DryRun {
            context,
            realm,
            snapshot: Snapshot::clone(snapshot),
            skipped: Skipped::default(),
            // `/import` is the suffix of the keys that hold each user's import record.
            previous_imports: self.aegis.store().records_by_user(USER_DATA, "/import").await?,
            reserved_ids: self.reserved_ids(snapshot, existing_clients).await?,
            accounts: Vec::new(),
            seen_ids: HashSet::new(),
            groups: Groups::of(realm, has_realms),
            service_accounts: service_accounts.collect(),
            existing_realms: realms.map(|stored| (stored.value.name.clone(), stored)).collect(),
            existing_scopes,
            scope_counts,
            taken_client_names: existing_clients
                .iter()
                .map(|client| client.record.name.clone())
                .collect(),
            realm_writes: Vec::new(),
            scope_writes: BTreeMap::new(),
            client_writes: Vec::new(),
        })
    }

    /// Plans the realm's record, its client scopes and its clients.
    fn plan_applications(
        &self,
        dry_run: &mut DryRun<'_>,
        existing_clients: &[Client],
        report: &mut ImportReport,
    ) -> Result<(), ApiError> {
        let file = dry_run.realm;
        // The previous release would give the clients' tokens to every user, without their scopes.
        if let Err(error) = require_client_scopes(&dry_run.snapshot) {
            for client in file
                .clients
                .iter()
                .filter(|client| !is_built_in(&client.client_id))
            {
                let note = format!("not imported: {}; then repeat the import", error.message);
                dry_run.skipped.add("client", &client.client_id, note);
            }
            return Ok(());
        }

        let mut realm = None;
        if file.is_hearth_export() {
            dry_run.restore_realms_and_scopes()?;
        } else {
            let record = dry_run.plan_realm()?;
            report.issuer = Some(record.url(&self.aegis.settings().public_url));
            let scopes = dry_run.plan_scopes();
            realm = Some(RealmPlan { record, scopes });
        }
        report.clients = dry_run.plan_clients(existing_clients, realm.as_ref());
        report.client_scopes = dry_run
            .scope_writes
            .values()
            .map(|write| write.item.clone())
            .collect();
        let is_open = |client: &Client| {
            client.record.allowed_groups.is_empty() && client.tokens.protocol.realm.is_none()
        };
        if dry_run.client_writes.iter().any(is_open) {
            let warning = "every user of the cluster can sign in to a client without allowed groups";
            report.warnings.push(warning.to_owned());
        }
        Ok(())
    }

    #[hearth_service::boxed]
    pub(crate) async fn import(
        &self,
        context: &OpContext,
        text: String,
        options: &ImportOptions,
        report: &mut ImportReport,
    ) -> Result<(), ApiError> {
        // An import chooses the IDs of its users. Applications know a user by ID, so the caller could
        // impersonate the previous owner of an ID in every application.
        require_administrator(context, &self.aegis.authorizer().snapshot())?;
        let realm_name = options.realm.clone();
        let (realm, warnings) = run_blocking(move || {
            let mut warnings = Vec::new();
            let mut realm = reader::read(&text, realm_name.as_deref(), &mut warnings)?;
            realm.complete();
            Ok((realm, warnings))
        })
        .await?;
        report.warnings.extend(warnings);

        let snapshot = self.aegis.authorizer().snapshot();
        let existing_clients = self.aegis.all_clients().await?;
        let mut dry_run = self
            .begin_dry_run(context, &realm, &snapshot, &existing_clients)
            .await?;
        for reason in realm.unkept_settings() {
            dry_run.skipped.add("realm", &realm.realm, reason);
        }

        // Plan the users. Keycloak also lists each client's own identity as a user; `plan_clients` handles
        // those.
        for (position, user) in (1..).zip(&realm.users) {
            let is_service_account = user.service_account_client_id.is_some();
            if !is_service_account && let Err(error) = dry_run.plan_account(position, user) {
                dry_run
                    .skipped
                    .add("user", &user.username, format!("not imported: {}", error.message));
            }
            tokio::task::coop::consume_budget().await;
        }

        report_absent_users(&mut dry_run, &snapshot);
        let accounts = &dry_run.accounts;
        limit_plain_passwords(
            accounts
                .iter()
                .filter_map(|account| account.changed_password.as_ref()),
        )?;
        let invitation_count = accounts
            .iter()
            .filter(|account| account.needs_invitation())
            .count();
        limit_invitations(options, invitation_count)?;

        // Plan the groups, and then the scopes and clients, which refer to them.
        report.groups = dry_run.plan_groups().await;
        self.plan_applications(&mut dry_run, &existing_clients, report)?;
        report.users = dry_run
            .accounts
            .iter()
            .map(|account| account.view(&snapshot, &dry_run.snapshot))
            .collect();

        if options.dry_run != Some(true) {
            self.write_realm(&dry_run)
                .await
                .map_err(|error| error.hint("the import is incomplete; repeat it"))?;
        }
        report.skipped = dry_run.skipped.lines();
        Ok(())
    }

    /// Rewrites the groups that list `id`. A deleted user's ID stays in some groups until they are next
    /// written, and a new user with that ID must not inherit those memberships.
    async fn drop_stale_memberships(&self, context: &OpContext, id: PrincipalId) -> Result<(), ApiError> {
        let stale = direct_groups(self.aegis.authorizer().snapshot().world(), &Subject::User(id));
        for group in stale {
            // The edit is empty: the write itself drops deleted members.
            self.aegis
                .write_group(context, Target::Id(group), &|_, _, _| Ok(()))
                .await?;
        }
        Ok(())
    }

    /// Writes the plan in several commits, each part before those that refer to it. After a failure, repeating
    /// the import completes it.
    async fn write_realm(&self, dry_run: &DryRun<'_>) -> Result<(), ApiError> {
        let context = dry_run.context;
        let mut users = Vec::new();
        for account in dry_run.accounts.iter().filter(|account| account.needs_write()) {
            if account.previous_import.is_none() {
                self.drop_stale_memberships(context, account.id).await?;
            }
            let hash = stored_hash(self.aegis, account.changed_password.as_ref()).await?;
            users.push((account, hash));
        }
        write_users(self.aegis, context, &users, &|snapshot, (account, hash)| {
            account.plan(context, snapshot, hash.as_deref())
        })
        .await?;

        for change in &dry_run.groups.changes {
            self.aegis
                .mutate(context, |snapshot| {
                    let spec = change.apply(GroupSpec::current(snapshot, change.id));
                    plan_group(context, snapshot, change.id, &spec)
                })
                .await?;
        }

        for realm in &dry_run.realm_writes {
            self.aegis
                .save_realm(context, &realm.value, realm.revision)
                .await?;
        }
        for write in dry_run.scope_writes.values() {
            if write.item.outcome != ImportOutcome::Unchanged {
                self.aegis
                    .save_client_scope(context, &write.scope, write.revision)
                    .await?;
            }
        }
        for client in &dry_run.client_writes {
            let action = if client.revision == 0 {
                "iam.client.create"
            } else {
                "iam.client.update"
            };
            let detail = format!("{} from the realm {}", client.id(), dry_run.realm.realm);
            self.aegis.save_client(context, action, client, &detail).await?;
        }
        Ok(())
    }
}
