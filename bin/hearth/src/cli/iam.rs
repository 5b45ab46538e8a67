//! The arguments of `hearth iam`.

use std::path::PathBuf;
use std::time::SystemTime;

use clap::Subcommand;
use hearth_types::Name;
use iam_client::trail::LogKey;

#[derive(Subcommand)]
pub(crate) enum Iam {
    /// People
    #[command(subcommand)]
    User(User),
    /// Where people are signed in
    #[command(subcommand)]
    Session(Session),
    /// Projects
    #[command(subcommand)]
    Project(Project),
    /// Programs that sign in
    #[command(subcommand, name = "serviceaccount")]
    ServiceAccount(ServiceAccount),
    /// Other programs that sign people in with Hearth (OpenID Connect)
    #[command(subcommand)]
    Client(Client),
    /// API keys: for programs that act in your name or as a service account
    #[command(subcommand)]
    Key(Key),
    /// Replaces the key that signs tokens, within 18 minutes; nobody has to sign in again
    RotateSigningKey {
        /// The old one was stolen: all access tokens are void immediately
        #[arg(long)]
        at_once: bool,
    },
    /// The certificate authority of the cluster, and its replacement
    #[command(subcommand)]
    Authority(Authority),
    /// Other issuers (OpenID Connect): where people sign in, and where jobs have their tokens from
    #[command(subcommand)]
    Provider(Provider),
    /// Who at another issuer, or which VM, is which user or service account
    #[command(subcommand)]
    Link(Link),
    /// Who may do what where
    #[command(subcommand)]
    Binding(Binding),
    /// What the roles allow, and roles of your own
    #[command(subcommand)]
    Role(Role),
    /// Owners of folders and projects
    #[command(subcommand)]
    Organisation(Organisation),
    /// Folders, which group the projects of an organisation
    #[command(subcommand)]
    Folder(Folder),
    /// Groups of people, programs and groups
    #[command(subcommand)]
    Group(Group),
    /// Guard-rails: what is denied on a place, whatever is granted
    #[command(subcommand)]
    Deny(Deny),
    /// The most that a user or a service account may do
    #[command(subcommand)]
    Boundary(Boundary),
    /// Says whether somebody may do something, and why
    Explain {
        /// The permission, for example vmc.vm.start
        action: String,
        /// user/NAME, service-account/PROJECT/NAME or workload/PATH; yourself when absent
        #[arg(long)]
        subject: Option<String>,
        #[command(flatten)]
        place: Place,
        #[command(flatten)]
        given: Given,
    },
    /// Lists everybody who may do something on a place
    WhoCan {
        /// The permission
        action: String,
        #[command(flatten)]
        place: Place,
        #[command(flatten)]
        given: Given,
    },
    /// Lists everything that somebody may do on a place
    WhatCan {
        /// Whom it is about; yourself when absent
        #[arg(long)]
        subject: Option<String>,
        #[command(flatten)]
        place: Place,
        #[command(flatten)]
        given: Given,
    },
    /// Lists every place where somebody may do something
    OnWhich {
        /// The permission
        action: String,
        /// Whom it is about; yourself when absent
        #[arg(long)]
        subject: Option<String>,
        #[command(flatten)]
        given: Given,
    },
    /// Tries changes and shows whose access would be another; nothing is changed
    Simulate {
        /// A file with the changes as JSON, or - for standard input; docs/guides/identity.md shows them
        file: PathBuf,
    },
    /// Lists who did what to what, newest first (`hearth audit` checks the trail itself)
    Audit(Box<AuditList>),
    /// Makes a token for less than your own, to hand to a program
    Narrow {
        /// viewer, operator or admin
        role: String,
        #[command(flatten)]
        place: Place,
    },
}

#[derive(Subcommand)]
pub(crate) enum Authority {
    /// Says which one signs, and whom the next step waits for
    Show,
    /// Prints the certificates that count: `ca.crt` for programs outside the cluster
    Export,
    /// First step: makes the next one, which every process comes to trust
    Prepare,
    /// Second step: it signs, and every process renews its certificate
    Activate(Force),
    /// Last step: what the old one has signed is void
    Retire(Force),
}

#[derive(clap::Args)]
pub(crate) struct Force {
    /// Do not wait for processes that are behind: they are shut out
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Subcommand)]
pub(crate) enum Provider {
    /// Lists them
    List,
    /// Adds one, or changes what Hearth is registered as there
    Set {
        name: Name,
        /// As its tokens say it, such as `https://accounts.example.org`
        issuer: String,
        /// The authorities that vouch for its servers (PEM); those of the machines when absent
        #[arg(long, value_name = "FILE")]
        ca: Option<PathBuf>,
        /// People sign in there: Hearth's id as its client. The secret is read from standard input
        #[arg(long)]
        client_id: Option<String>,
        /// Whoever signs in there becomes a user, without any role
        #[arg(long, requires = "client_id")]
        create_users: bool,
    },
    /// Forgets one, with its links
    Delete { name: Name },
}

#[derive(Subcommand)]
pub(crate) enum Link {
    /// Lists those of user/NAME or service-account/PROJECT/NAME
    List { subject: String },
    /// Makes one
    Create(Linked),
    /// Takes one away; a user's sign-ins and API keys end with it
    Delete(Linked),
}

#[derive(clap::Args)]
pub(crate) struct Linked {
    /// user/NAME or service-account/PROJECT/NAME
    pub(crate) subject: String,
    /// The provider's name, or `vm`
    pub(crate) provider: String,
    /// The `sub` of its tokens; a VM's id
    pub(crate) sub: String,
}

/// The audit trail.
#[derive(Subcommand)]
pub(crate) enum Audit {
    /// Checks that nothing was removed, changed, moved or cut off since it was written
    Verify {
        /// An exported trail; the cluster's own when absent
        file: Option<PathBuf>,
        /// The trail's key, as `hearth audit key` prints it; the one that was seen first when absent
        #[arg(long)]
        key: Option<LogKey>,
        /// A checkpoint that the trail must go on from; can be repeated
        #[arg(long, value_name = "FILE")]
        since: Vec<PathBuf>,
    },
    /// Writes the whole trail and its signed checkpoint to a new file
    Export { file: PathBuf },
    /// Prints the signed checkpoint, to keep elsewhere
    Checkpoint,
    /// Prints the public key that checkpoints are signed with
    Key,
}

/// Which changes. All that is given must fit.
#[derive(clap::Args)]
pub(crate) struct AuditList {
    /// By whom: a name, or user/ID
    #[arg(long)]
    pub(crate) actor: Option<String>,
    /// A permission or an act: iam.binding.create, iam.binding.*, session.*
    #[arg(long)]
    pub(crate) action: Option<String>,
    /// Whose target or detail contains this
    #[arg(long)]
    pub(crate) about: Option<String>,
    /// Of this request
    #[arg(long)]
    pub(crate) request: Option<String>,
    /// Not before: 90m, 12h or 7d ago, or seconds since 1970
    #[arg(long, value_parser = moment)]
    pub(crate) since: Option<u64>,
    /// Before: as --since
    #[arg(long, value_parser = moment)]
    pub(crate) until: Option<u64>,
    /// Most changes that are shown
    #[arg(long, default_value_t = 100)]
    pub(crate) limit: usize,
}

/// A time in seconds since 1970, also as a span before now.
fn moment(text: &str) -> Result<u64, String> {
    let wrong = || format!("`{text}` is no time; write 90m, 12h, 7d or seconds since 1970");
    let seconds = match text.chars().next_back() {
        Some('m') => 60,
        Some('h') => 3600,
        Some('d') => 24 * 3600,
        _ => return text.parse().map_err(|_| wrong()),
    };
    let count: u64 = text
        .trim_end_matches(['m', 'h', 'd'])
        .parse()
        .map_err(|_| wrong())?;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let now = now.map_err(|_| "the clock is before 1970".to_owned())?.as_secs();
    Ok(now.saturating_sub(count.saturating_mul(seconds)))
}

/// Where.
#[derive(clap::Args)]
pub(crate) struct Place {
    /// root, organisation/NAME, folder/ORGANISATION/NAME or project/NAME; the project in use when absent
    #[arg(long)]
    pub(crate) on: Option<String>,
}

/// What is taken as known in a question.
#[derive(clap::Args)]
pub(crate) struct Given {
    /// The address that the caller comes from
    #[arg(long)]
    pub(crate) source: Option<std::net::IpAddr>,
    /// Seconds since the caller showed a second factor
    #[arg(long)]
    pub(crate) mfa_age: Option<u64>,
    /// The time in seconds since 1970
    #[arg(long)]
    pub(crate) at: Option<u64>,
}

/// When a grant counts, or what lifts a guard-rail. All that is given must hold.
#[derive(clap::Args)]
pub(crate) struct When {
    /// From this time on, in seconds since 1970
    #[arg(long)]
    pub(crate) not_before: Option<u64>,
    /// Until this time, in seconds since 1970
    #[arg(long)]
    pub(crate) not_after: Option<u64>,
    /// In these hours of the day, UTC: 08:00-18:00
    #[arg(long)]
    pub(crate) hours: Option<String>,
    /// From this network: 10.0.0.0/8; can be repeated
    #[arg(long)]
    pub(crate) network: Vec<String>,
    /// With a second factor shown at most this many seconds ago
    #[arg(long)]
    pub(crate) mfa_within: Option<u64>,
    /// For resources whose name begins so
    #[arg(long)]
    pub(crate) name_prefix: Option<String>,
    /// For resources with this tag: KEY=VALUE; can be repeated
    #[arg(long)]
    pub(crate) tag: Vec<String>,
    /// For resources without this tag: KEY=VALUE; can be repeated
    #[arg(long)]
    pub(crate) not_tag: Vec<String>,
}

#[derive(Subcommand)]
pub(crate) enum Organisation {
    /// Lists the organisations that you may see
    List,
    /// Adds an organisation
    Create { name: Name },
}

#[derive(Subcommand)]
pub(crate) enum Folder {
    /// Lists the folders of an organisation
    List {
        #[arg(long, default_value = "default")]
        organisation: Name,
    },
    /// Adds a folder
    Create {
        name: Name,
        #[arg(long, default_value = "default")]
        organisation: Name,
        /// The folder that it lies in
        #[arg(long)]
        parent: Option<Name>,
    },
    /// Moves a folder with all that lies in it
    Move {
        name: Name,
        #[arg(long, default_value = "default")]
        organisation: Name,
        /// The folder that it goes into; directly into the organisation when absent
        #[arg(long)]
        parent: Option<Name>,
    },
    /// Deletes an empty folder
    Delete {
        name: Name,
        #[arg(long, default_value = "default")]
        organisation: Name,
    },
}

#[derive(Subcommand)]
pub(crate) enum Group {
    /// Lists the groups
    List,
    /// Makes a group, or gives it exactly these members
    Set {
        name: Name,
        /// user/NAME, service-account/PROJECT/NAME or group/NAME
        members: Vec<String>,
    },
    /// Deletes a group with its bindings
    Delete { name: Name },
}

#[derive(Subcommand)]
pub(crate) enum Deny {
    /// Lists the guard-rails on a place
    List {
        #[command(flatten)]
        place: Place,
    },
    /// Denies permissions on a place and beneath it
    Create {
        /// Permissions, service.kind.*, service.* or *
        #[arg(required = true)]
        actions: Vec<String>,
        #[command(flatten)]
        place: Place,
        /// Only to this subject; can be repeated
        #[arg(long)]
        subject: Vec<String>,
        /// Not to this subject; can be repeated
        #[arg(long)]
        except: Vec<String>,
        /// What lifts it
        #[command(flatten)]
        unless: Box<When>,
    },
    /// Takes a guard-rail away
    Delete { id: String },
}

#[derive(Subcommand)]
pub(crate) enum Boundary {
    /// Lets a user or a service account do at most what the role has, on the place
    Set {
        /// user/NAME or service-account/PROJECT/NAME
        subject: String,
        role: String,
        #[command(flatten)]
        place: Place,
    },
    /// Takes the boundary away
    Clear { subject: String },
}

#[derive(Subcommand)]
pub(crate) enum User {
    /// Lists the users
    List,
    /// Adds a user; the password is made up and shown once unless it is read from standard input
    Create {
        name: Name,
        #[arg(long)]
        password_stdin: bool,
    },
    /// Denies everything to a user, at once
    Disable { name: Name },
    /// Lets a disabled user in again
    Enable { name: Name },
    /// Takes away the second factor of a user who has lost it
    ResetFactor { name: Name },
}

#[derive(Subcommand)]
pub(crate) enum Project {
    /// Lists the projects that you may see
    List,
    /// Adds a project
    Create {
        name: Name,
        #[arg(long)]
        organisation: Option<Name>,
        /// The folder that it lies in
        #[arg(long)]
        folder: Option<Name>,
    },
    /// Moves a project to another folder or organisation
    Move {
        name: Name,
        /// The organisation; the one that it is in when absent
        #[arg(long)]
        organisation: Option<Name>,
        /// The folder; directly into the organisation when absent
        #[arg(long)]
        folder: Option<Name>,
    },
}

#[derive(Subcommand)]
pub(crate) enum ServiceAccount {
    /// Lists the project's service accounts
    List,
    /// Adds one to the project
    Create { name: Name },
    /// Makes a secret for it, shown this once
    Secret { name: Name },
    /// Lets it sign in with private keys of its own; others end. Without a file: with none
    Keys {
        name: Name,
        /// Public keys, as `openssl pkey -pubout` writes them
        files: Vec<PathBuf>,
    },
    /// Deletes it with its secrets
    Delete { name: Name },
}

#[derive(Subcommand)]
pub(crate) enum Key {
    /// Lists the keys that work
    List {
        /// Of user/NAME or service-account/PROJECT/NAME; your own when absent
        #[arg(long = "for", value_name = "SUBJECT")]
        subject: Option<String>,
    },
    /// Makes a key, shown this once; every service takes it in the place of a token
    Create {
        name: Name,
        /// A service account that it acts as: service-account/PROJECT/NAME; yourself when absent
        #[arg(long = "for", value_name = "SUBJECT")]
        subject: Option<String>,
        /// Days that it lives, at most 365
        #[arg(long, default_value_t = 90)]
        days: u32,
        /// The most that it may do: viewer, operator or admin; all that its holder may when absent
        #[arg(long)]
        role: Option<String>,
        /// Where it may, with --role: a place; the project in use when absent
        #[arg(long, requires = "role")]
        on: Option<String>,
    },
    /// Voids a key, at once and at every service
    Revoke { id: String },
}

#[derive(Subcommand)]
pub(crate) enum Session {
    /// Lists browsers, command lines and programs where you are signed in
    List {
        /// Somebody else
        #[arg(long)]
        user: Option<Name>,
    },
    /// Ends one of them
    End {
        id: String,
        /// Somebody else's
        #[arg(long)]
        user: Option<Name>,
    },
}

#[derive(Subcommand)]
pub(crate) enum Client {
    /// Lists the programs
    List,
    /// Shows one program
    Show { name: Name },
    /// Adds a program; its secret is shown once
    Create {
        /// Its `client_id`
        name: Name,
        /// Where people go on after the sign-in, exactly; can be repeated
        #[arg(long, required = true)]
        redirect_uri: Vec<String>,
        /// Where people may go on after a sign-out; can be repeated
        #[arg(long)]
        logout_uri: Vec<String>,
        /// It runs in a browser or on people's machines and cannot keep a secret
        #[arg(long)]
        public: bool,
    },
    /// Makes a new secret, shown this once; the former one ends at once
    Secret {
        name: Name,
        /// The former one goes on until the next new secret
        #[arg(long)]
        keep_old: bool,
    },
    /// Lets a program prove itself with private keys of its own; others end. Without a file: with none
    Keys {
        name: Name,
        /// Public keys, as `openssl pkey -pubout` writes them
        files: Vec<PathBuf>,
    },
    /// Deletes a program; its sign-ins end
    Delete { name: Name },
}

#[derive(Subcommand)]
pub(crate) enum Binding {
    /// Lists the bindings on a place
    List {
        #[command(flatten)]
        place: Place,
    },
    /// Grants a role
    Create {
        /// user/NAME, service-account/PROJECT/NAME or group/NAME
        subject: String,
        /// viewer, operator, admin or a role of your own
        role: String,
        #[command(flatten)]
        place: Place,
        #[command(flatten)]
        when: Box<When>,
    },
    /// Takes a grant away
    Delete { id: String },
}

#[derive(Subcommand)]
pub(crate) enum Role {
    /// Lists the roles and what they allow
    List,
    /// Makes a role of your own
    Create {
        name: Name,
        /// Permissions, for example vmc.vm.start
        #[arg(required = true)]
        actions: Vec<String>,
        /// Who may change it: root or organisation/NAME
        #[arg(long, default_value = "root")]
        on: String,
    },
    /// Gives a role of your own exactly these permissions
    Set {
        name: Name,
        #[arg(required = true)]
        actions: Vec<String>,
    },
    /// Deletes a role of your own that is not bound
    Delete { name: Name },
}
