//! Imports a Keycloak realm.
//!
//! A dry run first plans the import on a copy of the policy snapshot, which holds the users, groups and role
//! bindings. The plan is then written, unless the caller asked only for the dry run.

use std::collections::{BTreeSet, HashSet};

use hearth_service::error::ApiError;
use hearth_types::PrincipalId;
use iam_authz::Subject;
use iam_client::wire::people::{ImportOptions, ImportOutcome, ImportReport, ImportedItem};
use iam_client::{OpContext, Snapshot};

use super::dry_run::DryRun;
use super::file;
use super::groups::Groups;
use super::skipped::Skipped;
use crate::aegis::Aegis;
use crate::import::limits::{limit_invitations, limit_plain_passwords, run_blocking};
use crate::import::writer::{stored_hash, write_users};
use crate::openid::clients::Client;
use crate::policy::checks::require_administrator;
use crate::policy::members::direct_groups;
use crate::policy::provision::GroupSpec;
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
        let realm = run_blocking(move || file::read(&text, realm_name.as_deref())).await?;

        // Load what the dry run needs. `/import` is the suffix of the keys that hold each user's import
        // record.
        let snapshot = self.aegis.authorizer().snapshot();
        let existing_clients = self.aegis.all_clients().await?;
        let previous_imports = self.aegis.store().records_by_user(USER_DATA, "/import").await?;
        let reserved_ids = self.reserved_ids(&snapshot, &existing_clients).await?;
        let mut dry_run = DryRun {
            context,
            realm: &realm,
            snapshot: Snapshot::clone(&snapshot),
            skipped: Skipped::default(),
            previous_imports,
            reserved_ids,
            accounts: Vec::new(),
            seen_ids: HashSet::new(),
            groups: Groups::of(&realm),
        };
        for reason in realm.unsupported_features() {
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

        // Plan the groups, and then the clients, which refer to them.
        report.groups = dry_run.plan_groups().await;
        let new_clients = dry_run.plan_clients(&existing_clients, &mut report.clients);
        report.users = dry_run
            .accounts
            .iter()
            .map(|account| account.view(&snapshot, &dry_run.snapshot))
            .collect();

        if options.dry_run != Some(true) {
            self.write_realm(&dry_run, &new_clients)
                .await
                .map_err(|error| error.hint("the import is incomplete; repeat it"))?;
        }
        report.clients.extend(
            new_clients
                .iter()
                .map(|client| ImportedItem::new(client.id().to_owned(), ImportOutcome::Created)),
        );
        if !new_clients.is_empty() {
            report
                .warnings
                .push("every user of the cluster can sign in to a client without allowed groups".to_owned());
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

    /// Writes the planned users, groups and clients in several commits. After a failure, repeating the import
    /// completes it.
    async fn write_realm(&self, dry_run: &DryRun<'_>, new_clients: &[Client]) -> Result<(), ApiError> {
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

        for client in new_clients {
            let detail = format!("{} from the realm {}", client.id(), dry_run.realm.realm);
            self.aegis
                .save_client(context, "iam.client.create", client, &detail)
                .await?;
        }
        Ok(())
    }
}
