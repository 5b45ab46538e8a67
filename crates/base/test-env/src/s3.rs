//! Runs SeaweedFS on loopback as a real S3 server.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::{PortLease, free_port, skip, wait};

const START_TIMEOUT: Duration = Duration::from_secs(120);
/// The `weed` options that each need a port, in the order of `S3Server::ports`. The first is the S3 API.
const PORT_OPTIONS: [&str; 8] = [
    "s3.port",
    "s3.port.grpc",
    "master.port",
    "master.port.grpc",
    "volume.port",
    "volume.port.grpc",
    "filer.port",
    "filer.port.grpc",
];

/// A running S3 server that starts with no buckets. It is killed on drop.
#[derive(Debug)]
pub struct S3Server {
    process: Child,
    ports: Vec<PortLease>,
}

impl S3Server {
    /// The access key of the server's only user.
    pub const ACCESS_KEY: &str = "test-access-key";
    /// The secret key of the server's only user.
    pub const SECRET_KEY: &str = "test/secret+key";

    /// Starts a server that stores its data in `directory`. Reports a skip and returns `None` if `weed` is
    /// not installed.
    pub fn start(directory: &Path) -> io::Result<Option<Self>> {
        fs::create_dir_all(directory)?;
        let access_key = Self::ACCESS_KEY;
        let secret_key = Self::SECRET_KEY;
        fs::write(
            directory.join("s3.json"),
            format!(
                r#"{{"identities": [{{"name": "test", "actions": ["Admin", "Read", "Write", "List"],
                "credentials": [{{"accessKey": "{access_key}", "secretKey": "{secret_key}"}}]}}]}}"#
            ),
        )?;
        let ports = PORT_OPTIONS
            .iter()
            .map(|_| free_port())
            .collect::<io::Result<Vec<_>>>()?;
        let port_arguments = PORT_OPTIONS
            .iter()
            .zip(&ports)
            .map(|(option, lease)| format!("-{option}={}", lease.port()));
        let log = directory.join("weed.log");
        let spawned = Command::new("weed")
            .args([
                "-logtostderr",
                "server",
                "-s3",
                "-s3.config=s3.json",
                "-s3.port.iceberg=0",
                "-dir=.",
            ])
            .args([
                "-ip=127.0.0.1",
                "-master.telemetry=false",
                "-master.electionTimeout=1s",
            ])
            .args([
                "-master.volumeSizeLimitMB=1024",
                "-volume.max=32",
                "-volume.minFreeSpace=100MiB",
            ])
            .args(["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"])
            .args(port_arguments)
            .current_dir(directory)
            .env("TMPDIR", directory)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log)?)
            .spawn();
        let mut server = match spawned {
            Ok(process) => Self { process, ports },
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                skip("SeaweedFS (`weed`) is not installed; ./test installs it where micromamba is available");
                return Ok(None);
            }
            Err(error) => return Err(error),
        };

        let started = wait::try_until("SeaweedFS starts", START_TIMEOUT, || {
            server.probe().is_ok() || server.has_exited()
        });
        if started.is_err() || server.process.try_wait()?.is_some() {
            let log = fs::read_to_string(log)?;
            return Err(io::Error::other(format!("SeaweedFS did not start:\n{log}")));
        }
        Ok(Some(server))
    }

    /// Returns the URL of the S3 API.
    #[must_use]
    pub fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.ports[0].port())
    }

    fn has_exited(&mut self) -> bool {
        !matches!(self.process.try_wait(), Ok(None))
    }

    /// Succeeds once the S3 port sends the start of an HTTP response, whatever its status.
    fn probe(&self) -> io::Result<()> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.ports[0].port()))?;
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        stream.write_all(b"GET /healthz HTTP/1.0\r\n\r\n")?;
        stream.read_exact(&mut [0; "HTTP/1.0 200".len()])
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        // SeaweedFS creates a socket in /tmp for each gRPC port, regardless of TMPDIR.
        for (option, lease) in PORT_OPTIONS.iter().zip(&self.ports) {
            if let Some(service) = option.strip_suffix(".port.grpc") {
                let _ = fs::remove_file(format!("/tmp/seaweedfs-{service}-grpc-{}.sock", lease.port()));
            }
        }
    }
}
