//! Chainfire members that run as child processes.

use std::fs;
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::time::Duration;

use chainfire_client::Client;
use test_env::wait;

use crate::{Pki, Server, free_address};

const ELECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// A [`Server`] in the role `chainfire`, with its addresses.
#[derive(Debug)]
pub struct Member {
    /// The address on which the member listens for clients.
    pub client: String,
    /// The address on which the member listens for other members.
    pub peer: String,
    /// Holds `conf.toml`, the log and `data`.
    pub dir: PathBuf,
    server: Server,
}

impl Member {
    /// Reserves the member's ports and creates its directory. Call [`Member::configure`] before starting it.
    pub fn new(pki: &Pki, name: &str) -> Self {
        let dir = pki.dir.path().join(name);
        fs::create_dir(&dir).unwrap();
        Self {
            client: free_address(),
            peer: free_address(),
            server: Server::new(name, "chainfire", &dir.join("conf.toml")),
            dir,
        }
    }

    /// Starts a single-member cluster without waiting until it serves requests.
    pub fn start_single(pki: &Pki) -> Self {
        let mut member = Self::new(pki, "chainfire");
        member.configure(pki, [&member], "");
        member.start();
        member
    }

    /// Writes the member's configuration file. `settings` holds extra lines for the `[chainfire]` table.
    pub fn configure<'a>(&self, pki: &Pki, cluster: impl IntoIterator<Item = &'a Self>, settings: &str) {
        fs::write(&self.config, self.config_text(pki, cluster, settings)).unwrap();
    }

    pub(crate) fn config_text<'a>(
        &self,
        pki: &Pki,
        cluster: impl IntoIterator<Item = &'a Self>,
        settings: &str,
    ) -> String {
        let mut text = pki.config_header(&self.name, "service/chainfire", &self.dir.join("data"));
        text += &format!(
            "[chainfire]\nmember = {:?}\ncluster = \"test\"\nlisten_client = {:?}\nlisten_peer = {:?}\n{settings}\n",
            self.name, self.client, self.peer
        );
        for member in cluster {
            text += &format!(
                "[[chainfire.members]]\nname = {:?}\nclient = {:?}\npeer = {:?}\n",
                member.name, member.client, member.peer
            );
        }
        text
    }

    /// The port of [`Member::client`].
    pub fn client_port(&self) -> u16 {
        self.client.parse::<SocketAddr>().unwrap().port()
    }

    /// The port of [`Member::peer`].
    pub fn peer_port(&self) -> u16 {
        self.peer.parse::<SocketAddr>().unwrap().port()
    }

    /// See [`Server::start`].
    pub fn start(&mut self) {
        self.server.start();
    }

    /// See [`Server::kill`].
    pub fn kill(&mut self) {
        self.server.kill();
    }
}

impl Deref for Member {
    type Target = Server;

    fn deref(&self) -> &Server {
        &self.server
    }
}

impl DerefMut for Member {
    fn deref_mut(&mut self) -> &mut Server {
        &mut self.server
    }
}

/// A cluster of members with the default settings.
#[derive(Debug)]
pub struct Members {
    /// The members, in the same order as [`Members::endpoints`].
    pub all: Vec<Member>,
}

impl Members {
    /// Configures `count` members without starting them.
    pub fn new(pki: &Pki, count: usize) -> Self {
        let all = Vec::from_iter((0..count).map(|n| Member::new(pki, &format!("m{n}"))));
        for member in &all {
            member.configure(pki, &all, "");
        }
        Self { all }
    }

    /// Starts `count` new members without waiting until they serve requests.
    pub fn start(pki: &Pki, count: usize) -> Self {
        let mut members = Self::new(pki, count);
        members.start_all();
        members
    }

    /// Starts every member with its existing data.
    pub fn start_all(&mut self) {
        self.all.iter_mut().for_each(Member::start);
    }

    pub fn kill_all(&mut self) {
        self.all.iter_mut().for_each(Member::kill);
    }

    /// Returns the members' client addresses.
    pub fn endpoints(&self) -> Vec<String> {
        self.all.iter().map(|member| member.client.clone()).collect()
    }

    /// Kills the leader and restarts it immediately. `client` must use the endpoints of
    /// [`Members::endpoints`], in that order.
    pub async fn restart_leader(&mut self, client: &Client) {
        let leader = &mut self.all[leader(client).await.unwrap()];
        leader.kill();
        leader.start();
    }
}

/// Waits for a leader and returns its index among the client's endpoints.
pub async fn leader(client: &Client) -> Result<usize, wait::Timeout> {
    wait::try_until_async("Chainfire has a leader", ELECTION_TIMEOUT, async || {
        let mut statuses = client.status().await.into_iter();
        statuses.position(|(_, status)| status.is_ok_and(|status| status.leader == status.id))
    })
    .await
}
