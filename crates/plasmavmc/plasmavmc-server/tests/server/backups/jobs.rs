//! Tests of behaviour common to all jobs: their operations, cancellation, and recovery after a server crash.
//!
//! A job is long work on the server, such as a backup or an upload. Clients see it as an operation, whose
//! `kind` names the work. Tests block a job at a fail point: `job.copied` is after its data is copied, and
//! `job.committing` is after it has begun to store the result. A blocked job stays there until it is
//! cancelled or its server is replaced. `base.client` acts as the user `root`.

use axum::routing::get;
use hearth_types::{ErrorKind, Name};
use iam_client::{Node, Role};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::types::{Operation, OperationState, VolumeState};
use reqwest::{Method, RequestBuilder, StatusCode};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{Fixture, MIB};
use crate::crash::retry_while_unavailable;
use crate::harness::{WAIT_TIMEOUT, assert_refused, body, wait_until};
use crate::volumes::{volume_request, wait_for_volume_state};

// The bytes that disks are filled with, to tell their contents apart.
const ROOT_FILL: u8 = 1;
const VOLUME_FILL: u8 = 2;
const IMPORTED_FILL: u8 = 5;
const UPLOADED_FILL: u8 = 9;

/// The key prefix of both public and project images.
const IMAGE_KEYS: &str = "images";
/// The key prefix of both `jobs/` and `jobowners/`.
const JOB_KEYS: &str = "job";

/// Test fixture with the VM `web`, a web server that serves an image, and two detached volumes: `in` for
/// uploads and `out` for downloads. The requests that start jobs are sent as the user `olga`.
pub(super) struct JobFixture {
    pub(super) base: Fixture,
    token: String,
    image_url: String,
    /// Requests in flight. Each task returns the status and body of its response.
    requests: JoinSet<reqwest::Result<(StatusCode, String)>>,
    _web_server: JoinSet<std::io::Result<()>>,
}

/// Returns a minimal disk image: one sector with a boot signature.
fn image_bytes() -> Vec<u8> {
    [vec![7; 510], vec![0x55, 0xaa]].concat()
}

/// Returns the body of an import of the VM `new`, which has two disks, in the sparse encoding.
pub(crate) fn vm_stream() -> Vec<u8> {
    let disk = json!({"name": "disk", "bus": "scsi", "size_bytes": MIB});
    let header = format!(
        "HEARTHVM{}",
        json!({"name": "new", "memory_bytes": 64 * MIB, "disks": [disk, disk]})
    );
    // The header and the two disks take 1 MiB each. The first disk is all zeros, so it needs no extent.
    let total_bytes = 3 << 20;
    let second_disk_offset = 2 << 20;
    let mut encoder = plasmavmc_client::sparse::Encoder::new(total_bytes);
    [
        encoder.extent(0, header.as_bytes()),
        encoder.extent(second_disk_offset, &vec![IMPORTED_FILL; MIB]),
        encoder.finish(),
    ]
    .concat()
}

impl JobFixture {
    pub(super) async fn start() -> Self {
        let fixture = Fixture::start().await;
        fixture.create_filled_vm(json!({"name": "web"}), ROOT_FILL).await;
        let size_mib = 1;
        for volume in ["in", "out"] {
            fixture
                .client
                .create_volume(&fixture.project, &volume_request(volume, "local", size_mib))
                .await
                .unwrap();
            let created =
                wait_for_volume_state(&fixture.client, &fixture.project, volume, VolumeState::Available)
                    .await;
            fixture.fill_disk(&created.id.to_string(), VOLUME_FILL);
        }

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let image_url = format!("http://{}/disk", listener.local_addr().unwrap());
        let mut web_server = JoinSet::new();
        let router = axum::Router::new().route("/disk", get(|| async { image_bytes() }));
        web_server.spawn(axum::serve(listener, router).into_future());

        let token = fixture.cluster.user_token("olga", Role::Admin, Node::Root);
        Self {
            base: fixture,
            token,
            image_url,
            requests: JoinSet::new(),
            _web_server: web_server,
        }
    }

    /// Begins a request to `path` below the project.
    fn project_request(&self, method: Method, path: &str) -> RequestBuilder {
        let url = format!("https://{}/v1/projects/default/{path}", self.base.server.address);
        self.base.cluster.http_client().request(method, url)
    }

    /// Builds the request that imports a VM from `stream`.
    fn vm_import_request(&self, stream: Vec<u8>) -> RequestBuilder {
        self.project_request(Method::POST, "vm-imports?sparse=true")
            .body(stream)
    }

    /// Sends a request without waiting for the response, which [`Self::next_status`] collects.
    fn send_in_background(&mut self, request: RequestBuilder) {
        let response = request.bearer_auth(&self.token).send();
        self.requests.spawn(async {
            let response = response.await?;
            Ok((response.status(), response.text().await?))
        });
    }

    /// Sends the request that starts a job of this `kind`, without waiting for the response.
    fn request_job(&mut self, kind: &str) {
        // All JSON requests of one kind have the same idempotency key, so the second is a repetition.
        let post = |path: &str, body: Value| {
            self.project_request(Method::POST, path)
                .header("Idempotency-Key", kind)
                .json(&body)
        };
        let checksum = hex::encode(Sha256::digest(image_bytes()));
        let request = match kind {
            "backup" => post("backups", json!({"vm": "web"})),
            "create_image" => post("images", json!({"name": "created", "vm": "web"})),
            "download_image" => post(
                "image-downloads",
                json!({"name": "downloaded", "url": self.image_url, "checksum": checksum}),
            ),
            "upload_image" => self
                .project_request(Method::PUT, "images/uploaded")
                .body(image_bytes()),
            "upload_volume" => self
                .project_request(Method::PUT, "volumes/in/contents?raw=true")
                .body(vec![UPLOADED_FILL; MIB]),
            "download_volume" => self.project_request(Method::GET, "volumes/out/contents"),
            "import_vm" => self.vm_import_request(vm_stream()),
            _ => panic!("{kind}"),
        };
        self.send_in_background(request);
    }

    /// Kills the server, and starts a successor at the same address.
    async fn with_replaced_server(mut self) -> Self {
        self.base.server = self
            .base
            .cluster
            .replace_server(self.base.server, "vmc-1", self.base.config.clone())
            .await;
        self
    }

    /// Waits for the next response. Fails if the connection broke off.
    async fn next_status(&mut self) -> reqwest::Result<StatusCode> {
        let response = timeout(WAIT_TIMEOUT, self.requests.join_next())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        response.map(|(status, _body)| status)
    }

    /// Starts a job of this `kind`, waits until it blocks at the fail point, and returns its operation.
    pub(super) async fn start_and_block(&mut self, kind: &str, fail_point: &str) -> Operation {
        let reached = self.base.server.fail_points.arm(fail_point);
        self.request_job(kind);
        timeout(WAIT_TIMEOUT, reached).await.expect(kind).unwrap();
        self.wait_for_operation(kind, |_| true).await
    }

    /// Waits until the newest operation of this `kind` passes `check`, and returns it.
    async fn wait_for_operation(&self, kind: &str, check: fn(&Operation) -> bool) -> Operation {
        wait_until(kind, async || {
            let limit = 100;
            let operations = retry_while_unavailable("listing", async || {
                self.base.client.all_operations(&self.base.project, limit).await
            })
            .await;
            let newest = operations.into_iter().rfind(|operation| operation.kind == kind);
            newest.filter(check)
        })
        .await
    }

    /// Waits for the newest operation of this `kind` to end and checks its state and detail. Returns its
    /// error message, which is empty if it succeeded.
    async fn assert_ended(&self, kind: &str, state: OperationState, detail: &str) -> String {
        let final_operation = self
            .wait_for_operation(kind, |operation| operation.ended_at.is_some())
            .await;
        assert!(
            final_operation.state == state && final_operation.detail.as_ref().unwrap().contains(detail),
            "{final_operation:?}"
        );
        final_operation.error.unwrap_or_default()
    }

    /// Counts the keys in the server's part of the store that start with `prefix`.
    async fn count_keys(&self, prefix: &str) -> usize {
        self.base
            .cluster
            .store
            .list(format!("/plasmavmc/v1/{prefix}"))
            .await
            .unwrap()
            .kvs
            .len()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelling_a_job_requires_permission_and_leaves_data_unchanged() {
    let mut jobs = JobFixture::start().await;
    let cluster = &jobs.base.cluster;
    let client = jobs.base.client.clone();
    let project = jobs.base.project.clone();

    // Two users who may not cancel the jobs: a viewer of this project, and an administrator of another one.
    cluster.iam.project("other").unwrap();
    let other_project: Name = "other".parse().unwrap();
    let client_of = |user: &str, role: Role, project: &Name| {
        let project_id = cluster.iam.authorizer().project(project).unwrap().id;
        let token = cluster.user_token(user, role, Node::Project(project_id));
        cluster.client(&jobs.base.server, &token)
    };
    let viewer = client_of("vera", Role::Viewer, &project);
    let other_admin = client_of("sam", Role::Admin, &other_project);

    // How the request that started a job ends once the job is cancelled.
    let already_accepted = Some(StatusCode::ACCEPTED);
    let request_fails = Some(StatusCode::PRECONDITION_FAILED);
    let connection_breaks = None;

    // Cancel each kind of job after it has copied its data.
    for (kind, status, detail) in [
        ("backup", already_accepted, "no backup was stored"),
        ("create_image", request_fails, "no image was stored"),
        ("download_image", request_fails, "no image was stored"),
        ("upload_image", request_fails, "no image was stored"),
        ("upload_volume", request_fails, "the volume is unchanged"),
        ("download_volume", connection_breaks, "the download is incomplete"),
    ] {
        let Operation { id, who, state, .. } = jobs.start_and_block(kind, "job.copied").await;
        assert_eq!(who.as_str(), "olga", "{kind}");
        assert_eq!(state, OperationState::Running, "{kind}");

        // `scope` is the project in the request's path. `None` addresses the operations of the cluster.
        for (caller, scope, error) in [
            (&viewer, Some(&project), ErrorKind::PermissionDenied),
            (&other_admin, Some(&project), ErrorKind::NotFound),
            (&other_admin, Some(&other_project), ErrorKind::NotFound),
            (&other_admin, None, ErrorKind::PermissionDenied),
        ] {
            assert_eq!(
                caller.cancel_operation(scope, &id).await.unwrap_err().kind(),
                Some(error),
                "{kind}"
            );
        }

        client.cancel_operation(Some(&project), &id).await.unwrap();
        assert_eq!(
            jobs.assert_ended(kind, OperationState::Failed, detail).await,
            "cancelled by root"
        );
        assert_eq!(jobs.next_status().await.ok(), status, "{kind}");
        let result = client.cancel_operation(Some(&project), &id).await;
        assert_refused(result, "already ended");
    }

    // The cancelled jobs have left nothing behind.
    assert!(jobs.base.backups().await.is_empty());
    assert_eq!(jobs.count_keys(IMAGE_KEYS).await, 0);
    assert_eq!(jobs.count_keys(JOB_KEYS).await, 0);
    assert_eq!(jobs.base.volume_fill_byte("in").await, VOLUME_FILL);

    check_queued_upload(&mut jobs, &client, &project).await;
    check_signed_url_is_hidden(&mut jobs).await;
}

/// A second upload waits for the first, and runs once the first is cancelled.
async fn check_queued_upload(jobs: &mut JobFixture, client: &PlasmaClient, project: &Name) {
    let first = jobs.start_and_block("upload_volume", "job.copied").await;
    jobs.request_job("upload_volume");
    let second = jobs
        .wait_for_operation("upload_volume", |operation| {
            operation.state == OperationState::Pending && operation.detail.is_some()
        })
        .await;
    assert!(second.detail.unwrap().starts_with("waiting for"));
    client.cancel_operation(Some(project), &first.id).await.unwrap();
    jobs.assert_ended("upload_volume", OperationState::Done, "replaced the contents")
        .await;
    assert_eq!(jobs.base.volume_fill_byte("in").await, UPLOADED_FILL);
}

/// The operation must not reveal the query of a signed URL to other project members.
async fn check_signed_url_is_hidden(jobs: &mut JobFixture) {
    // The download fails with 404, so that the operation has an error message that could repeat the URL.
    jobs.image_url += "-missing?secret";
    jobs.request_job("download_image");
    let failed = jobs
        .wait_for_operation("download_image", |operation| {
            operation
                .error
                .as_ref()
                .is_some_and(|message| message.contains("404"))
        })
        .await;
    assert!(!format!("{failed:?}").contains("secret"), "{failed:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_crash_resumes_image_jobs_and_fails_transfers() {
    let mut jobs = JobFixture::start().await;

    // Block five jobs at once. The volume upload is blocked later than the others, when it is too late to
    // cancel it.
    for kind in [
        "create_image",
        "download_image",
        "upload_image",
        "download_volume",
    ] {
        jobs.start_and_block(kind, "job.copied").await;
    }
    let upload = jobs.start_and_block("upload_volume", "job.committing").await;
    let result = jobs
        .base
        .client
        .cancel_operation(Some(&jobs.base.project), &upload.id)
        .await;
    assert_refused(result, "already storing its result");

    // Kill the server. Its successor finishes the jobs that need no client.
    jobs = jobs.with_replaced_server().await;
    jobs.requests.shutdown().await;
    jobs.assert_ended(
        "download_image",
        OperationState::Done,
        "stored image `downloaded`",
    )
    .await;
    jobs.assert_ended("create_image", OperationState::Done, "stored image `created`")
        .await;
    jobs.request_job("create_image");
    assert_eq!(
        jobs.next_status().await.unwrap(),
        StatusCode::CREATED,
        "the repeated request gets the image"
    );

    // Transfers fail, because their connections are gone.
    for (kind, detail) in [
        ("upload_image", "no image was stored"),
        ("upload_volume", "either its old contents or the whole upload"),
        ("download_volume", "incomplete"),
    ] {
        jobs.assert_ended(kind, OperationState::Failed, detail).await;
    }

    // Only the images `created` and `downloaded` exist.
    assert_eq!(jobs.count_keys(IMAGE_KEYS).await, 2);
    assert_eq!(jobs.count_keys(JOB_KEYS).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_stored_by_an_older_release_is_run() {
    let mut jobs = JobFixture::start().await;
    let store = jobs.base.cluster.store.clone();

    // Only the leader runs jobs. Occupy the leadership key and restart the server, so that the backup stays
    // pending until its record has been rewritten.
    let leadership_key = "/plasmavmc/v1/leadership";
    store.put(leadership_key, "another").await.unwrap();
    jobs = jobs.with_replaced_server().await;
    let create = async || {
        jobs.base
            .client
            .create_backup(&jobs.base.project, &body(json!({"vm": "web"})))
            .await
    };
    let backup = retry_while_unavailable("queueing a backup", create).await;
    assert_eq!(
        jobs.wait_for_operation("backup", |_| true).await.state,
        OperationState::Pending
    );

    // Reduce the record to the fields that an older release (commit 2da93797) stored.
    let stored = store
        .list("/plasmavmc/v1/backups/jobs/")
        .await
        .unwrap()
        .kvs
        .remove(0);
    let record: Value = serde_json::from_slice(&stored.value).unwrap();
    let old_fields =
        "version id project_id project organisation target namespace backup vm task attempts outcome";
    let old_record: Value = old_fields
        .split(' ')
        .map(|field| (field, record.get(field).unwrap().clone()))
        .collect();
    store.put(&stored.key, old_record.to_string()).await.unwrap();

    // The server now becomes the leader, and runs the job.
    store.delete(leadership_key).await.unwrap();
    jobs.base.wait_for_job_success(&backup).await;
}

/// Asserts that the newest import fails with `expected_error`, and waits until its records are gone.
async fn assert_import_fails_cleanly(jobs: &JobFixture, expected_error: &str) {
    let error = jobs
        .assert_ended("import_vm", OperationState::Failed, "no VM was imported")
        .await;
    assert!(error.contains(expected_error), "{error}");
    wait_until("the import's records are removed", async || {
        // Only the fixture's VM and its two volumes remain.
        let vms = jobs.count_keys("vms/").await;
        let volumes = jobs.count_keys("volumes/").await;
        let trash_items = jobs.count_keys("trash/").await;
        (vms == 1 && volumes == 2 && trash_items == 0).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinished_vm_import_leaves_no_records() {
    let mut jobs = JobFixture::start().await;
    let client = jobs.base.client.clone();
    let project = jobs.base.project.clone();

    // The request's body ends early.
    let truncated_import = jobs.vm_import_request(vm_stream()[..MIB / 2].to_vec());
    jobs.send_in_background(truncated_import);
    assert_eq!(jobs.next_status().await.unwrap(), StatusCode::BAD_REQUEST);
    assert_import_fails_cleanly(&jobs, "truncated").await;

    // The import is cancelled. Until then, its VM cannot be started.
    let import = jobs.start_and_block("import_vm", "job.copied").await;
    let result = client.start_vm(&project, &"new".parse().unwrap()).await;
    assert_refused(result, "being imported");
    client.cancel_operation(Some(&project), &import.id).await.unwrap();
    assert_eq!(jobs.next_status().await.unwrap(), StatusCode::PRECONDITION_FAILED);
    assert_import_fails_cleanly(&jobs, "cancelled").await;

    // The import's server crashes.
    jobs.start_and_block("import_vm", "job.copied").await;
    jobs = jobs.with_replaced_server().await;
    jobs.requests.shutdown().await;
    assert_import_fails_cleanly(&jobs, "interrupted").await;

    // The name `new` is still free, so a complete import succeeds. Its second disk becomes a volume.
    jobs.request_job("import_vm");
    assert_eq!(jobs.next_status().await.unwrap(), StatusCode::OK);
    assert_eq!(jobs.base.volume_fill_byte("new-disk2").await, IMPORTED_FILL);
}
