//! Conditions that block deleting a scope or role, and restoring or purging a deleted project.
//!
//! A deleted project leaves a tombstone, from which it can be restored until it is purged.

use hearth_service::clock::now_s;
use hearth_types::ProjectId;
use iam_client::projects::{closed_key, placeholder_name};
use iam_server::store::Commit;
use iam_server::store::user_records::DELETED_PROJECTS;
use serde_json::{Value, json};

use super::expect;
use crate::common::relying_party::edit_records;
use crate::common::{Server, TestResponse, bootstrapped, memory_store};

/// A subject for role bindings that need not be created first.
const WORKLOAD: &str = "workload/service/app";

/// A server and its first administrator.
struct Admin {
    server: Server,
    token: String,
}

impl Admin {
    async fn new() -> Self {
        let (server, token) = bootstrapped().await;
        Self { server, token }
    }

    async fn expect(&self, status: u16, request: &str) -> TestResponse {
        expect(&self.server, &self.token, status, request, Value::Null).await
    }

    async fn create(&self, collection: &str, body: Value) -> TestResponse {
        expect(
            &self.server,
            &self.token,
            201,
            &format!("POST {collection}"),
            body,
        )
        .await
    }

    async fn create_project(&self, name: &str) -> ProjectId {
        let created = self.create("/v1/projects", json!({"name": name})).await;
        created.str("/id").parse().unwrap()
    }

    /// Creates a resource from `body` in `collection`, checks that it blocks the deletion of the path
    /// `target`, and deletes the resource again.
    async fn assert_blocks_deletion(&self, target: &str, collection: &str, body: Value) {
        let name = body["name"].as_str().map(str::to_owned);
        let created = self.create(collection, body).await;
        // Bindings and deny policies have no name, and are addressed by ID.
        let name_or_id = name.unwrap_or_else(|| created.str("/id"));
        self.expect(412, &format!("DELETE {target}")).await;
        self.expect(204, &format!("DELETE {collection}/{name_or_id}"))
            .await;
    }

    fn binding_count(&self) -> usize {
        let snapshot = self.server.aegis.authorizer().snapshot();
        snapshot.world().bindings().count()
    }
}

fn deny_on(scope: &str) -> Value {
    json!({"on": scope, "actions": ["vmc.vm.exec"]})
}

#[tokio::test]
async fn each_kind_of_content_blocks_deleting_a_folder() {
    let admin = Admin::new().await;
    let folders = "/v1/organisations/default/folders";
    let target = format!("{folders}/outer");
    let scope = "folder/default/outer";
    admin.create(folders, json!({"name": "outer"})).await;
    for (collection, body) in [
        (folders, json!({"name": "inner", "parent": "outer"})),
        ("/v1/projects", json!({"name": "web", "folder": "outer"})),
        (
            "/v1/bindings",
            json!({"subject": WORKLOAD, "role": "viewer", "on": scope}),
        ),
        ("/v1/denies", deny_on(scope)),
    ] {
        admin.assert_blocks_deletion(&target, collection, body).await;
    }
    admin.expect(204, &format!("DELETE {target}")).await;
}

#[tokio::test]
async fn each_kind_of_content_blocks_deleting_an_organisation() {
    let admin = Admin::new().await;
    let scope = "organisation/lab";
    admin.create("/v1/organisations", json!({"name": "lab"})).await;
    for (collection, body) in [
        ("/v1/organisations/lab/folders", json!({"name": "outer"})),
        ("/v1/projects", json!({"name": "web", "organisation": "lab"})),
        (
            "/v1/roles",
            json!({"name": "getter", "on": scope, "actions": ["vmc.vm.get"]}),
        ),
        ("/v1/denies", deny_on(scope)),
    ] {
        admin
            .assert_blocks_deletion("/v1/organisations/lab", collection, body)
            .await;
    }

    // A binding does not block the deletion; it is deleted too.
    let before = admin.binding_count();
    admin.server.bind(&admin.token, WORKLOAD, "viewer", scope).await;
    admin.expect(204, "DELETE /v1/organisations/lab").await;
    assert_eq!(admin.binding_count(), before);
}

#[tokio::test]
async fn a_project_with_a_deny_policy_and_the_default_organisation_cannot_be_deleted() {
    let admin = Admin::new().await;
    admin
        .assert_blocks_deletion("/v1/projects/default", "/v1/denies", deny_on("project/default"))
        .await;
    admin.expect(204, "DELETE /v1/projects/default").await;
    admin.expect(412, "DELETE /v1/organisations/default").await;
}

#[tokio::test]
async fn a_binding_or_a_boundary_blocks_deleting_a_role() {
    let admin = Admin::new().await;
    admin
        .create("/v1/roles", json!({"name": "getter", "actions": ["vmc.vm.get"]}))
        .await;
    admin.create("/v1/users", json!({"name": "ada"})).await;
    let binding = json!({"subject": "user/ada", "role": "getter", "on": "root"});
    admin
        .assert_blocks_deletion("/v1/roles/getter", "/v1/bindings", binding)
        .await;

    // A boundary caps a user's permissions at one role. The second boundary replaces the first and frees
    // `getter`.
    for (role, status) in [("getter", 412), ("viewer", 204)] {
        let boundary = json!({"subject": "user/ada", "limit": {"role": role, "on": "root"}});
        expect(&admin.server, &admin.token, 200, "PUT /v1/boundaries", boundary).await;
        admin.expect(status, "DELETE /v1/roles/getter").await;
    }
}

#[tokio::test]
async fn a_project_is_restored_only_before_its_purge_and_under_a_free_name() {
    let admin = Admin::new().await;
    let id = admin.create_project("web").await;
    let undelete = format!("POST /v1/projects/{id}/undelete");
    admin.expect(204, "DELETE /v1/projects/web").await;

    // A deleted project's resources are kept under a placeholder name. No project may take that name.
    let reserved = placeholder_name(id);
    expect(
        &admin.server,
        &admin.token,
        400,
        "POST /v1/projects",
        json!({"name": reserved}),
    )
    .await;
    admin.expect(400, &format!("{undelete}?name={reserved}")).await;

    // A new project takes the name, so the deleted project needs another name to be restored.
    admin.create_project("web").await;
    admin.expect(409, &undelete).await;

    // Even with a free name, a project cannot be restored once its purge has begun.
    for (purging, status) in [(true, 412), (false, 200)] {
        edit_records(&admin.server, "deleted-projects/", |record| {
            record["purging"] = json!(purging)
        })
        .await;
        admin.expect(status, &format!("{undelete}?name=former")).await;
    }
}

#[tokio::test]
async fn a_restored_project_gets_no_binding_of_a_deleted_subject_or_role() {
    let admin = Admin::new().await;
    admin.create_project("web").await;
    admin.create("/v1/users", json!({"name": "ada"})).await;
    admin
        .create("/v1/roles", json!({"name": "getter", "actions": ["vmc.vm.get"]}))
        .await;
    expect(
        &admin.server,
        &admin.token,
        200,
        "PUT /v1/groups/staff",
        json!({"members": []}),
    )
    .await;
    let before = admin.binding_count();
    for (subject, role) in [
        ("user/ada", "viewer"),
        ("group/staff", "viewer"),
        (WORKLOAD, "getter"),
        (WORKLOAD, "viewer"),
    ] {
        admin
            .server
            .bind(&admin.token, subject, role, "project/web")
            .await;
    }
    for path in ["projects/web", "users/ada", "groups/staff", "roles/getter"] {
        admin.expect(204, &format!("DELETE /v1/{path}")).await;
    }
    admin.expect(200, "POST /v1/projects/web/undelete").await;
    // Only the workload's `viewer` binding still has both its subject and its role.
    assert_eq!(admin.binding_count(), before + 1);
}

#[tokio::test]
async fn only_a_deleted_project_is_purged_and_only_by_its_id() {
    let admin = Admin::new().await;
    let store = memory_store(&admin.server);
    let id = admin.create_project("web").await;
    let purge = format!("DELETE /v1/deleted-projects/{id}");
    admin.expect(404, &purge).await;
    admin.expect(204, "DELETE /v1/projects/web").await;
    admin.expect(404, "DELETE /v1/deleted-projects/web").await;

    // A purge may read the tombstone just before the project is restored. Putting the tombstone back after
    // the restore simulates that race. The purge must notice that the project exists.
    let tombstone = store.list(DELETED_PROJECTS).await.unwrap().remove(0);
    let record: Value = tombstone.read().unwrap();
    admin.expect(200, "POST /v1/projects/web/undelete").await;
    store
        .commit(Commit::default().put(tombstone.key, &record))
        .await
        .unwrap();
    admin.expect(409, &purge).await;

    // After a purge, the project cannot be restored.
    admin.expect(204, "DELETE /v1/projects/web").await;
    admin.expect(204, &purge).await;
    admin.expect(404, "POST /v1/projects/web/undelete").await;
}

#[tokio::test]
async fn only_an_interrupted_deletion_reopens_its_project() {
    let admin = Admin::new().await;
    let store = memory_store(&admin.server);
    let live = admin.create_project("live").await;
    let deleted = admin.create_project("gone").await;
    admin.expect(204, "DELETE /v1/projects/gone").await;

    // A deletion first closes its project to new resources by writing a marker. If the project still exists a
    // minute later, the deletion was interrupted and the marker is removed.
    for (project, age_s, stays_closed) in [(live, 0, true), (live, 60, false), (deleted, 60, true)] {
        let key = closed_key(project);
        let record = json!({"v": 1, "closed_ms": (now_s() - age_s) * 1000});
        store.commit(Commit::default().put(&key, &record)).await.unwrap();
        admin.server.aegis.reopen_projects().await.unwrap();
        assert_eq!(
            store.get(&key).await.unwrap().is_some(),
            stays_closed,
            "{project} after {age_s} s"
        );
    }
}
