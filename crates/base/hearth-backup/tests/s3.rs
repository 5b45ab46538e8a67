//! Tests of a repository on a real S3 server (SeaweedFS).

use hearth_backup::{BackupError, CHUNK_BYTES, Location, Repository, S3Location};
use test_env::S3Server;

use crate::round_trip::check_random_history;
use crate::support::{PASSPHRASE, PROJECT};

#[tokio::test]
async fn a_real_s3_server_holds_a_repository() {
    let directory = tempfile::tempdir().unwrap();
    let Some(server) = S3Server::start(directory.path()).unwrap() else {
        return;
    };
    let location = S3Location {
        endpoint: server.endpoint(),
        bucket: "backups".to_owned(),
        prefix: "/site ö+1/hearth/".to_owned(),
        access_key: S3Server::ACCESS_KEY.to_owned(),
        secret_key: S3Server::SECRET_KEY.to_owned(),
        ..S3Location::default()
    };
    let open = async |location: S3Location| {
        Repository::open_or_create(&Location::S3(location), PASSPHRASE, "test").await
    };
    let repository = open(location.clone()).await.unwrap();
    let seed = 1;
    let rounds = 4;
    check_random_history(&repository, seed, rounds).await;

    // Upload distinct chunks and abort the backup, so that they are garbage. The full test run uploads 1100,
    // which is more than fit on one page of a listing.
    let count = test_env::size(3, 1100_u64);
    let mut backup = repository.begin(PROJECT, "many").await.unwrap();
    let mut file = backup
        .file("disk", count * CHUNK_BYTES as u64, None)
        .await
        .unwrap();
    for number in 0..count {
        file.write(number * CHUNK_BYTES as u64, &(number + 1).to_be_bytes())
            .await
            .unwrap();
    }
    file.finish().await.unwrap();
    backup.abort().await;
    // The extra object is the file's index.
    assert_eq!(
        repository.collect_garbage(PROJECT).await.unwrap().objects,
        count + 1
    );

    // Wrong credentials and malformed endpoints are reported, without revealing the secret.
    let wrong_key = S3Location {
        secret_key: "wrong-secret".to_owned(),
        ..location.clone()
    };
    let message = open(wrong_key).await.unwrap_err().to_string();
    assert!(
        message.contains("check the access key") && !message.contains("wrong-secret"),
        "{message}"
    );
    for endpoint in [
        "s3.example.org",
        "ftp://127.0.0.1",
        "http://user:secret@127.0.0.1",
    ] {
        let location = S3Location {
            endpoint: endpoint.to_owned(),
            ..location.clone()
        };
        assert!(
            matches!(open(location).await, Err(BackupError::Invalid(_))),
            "{endpoint}"
        );
    }

    // A stopped server is a transient failure, whose message must not contain the signed URL.
    drop(server);
    let unreachable = repository.check().await.unwrap_err();
    assert!(
        unreachable.is_transient() && !unreachable.to_string().contains("Signature"),
        "{unreachable}"
    );
}
