//! The format of `tests/permissions.txt`. Lines run in order, and `#` starts a comment line.
//!
//! ```text
//! OPERATION      | REQUEST                    | REQUIREMENT                             | RESPONSE
//! create_volume  | {"name": "data"}           | setup                                   | 202 $id=/id
//! get_volume     | volume=data                | wait                                    | 200 available
//! publish_image  | name=tiny                  | vmc.projectimage.list vmc.image.publish@root | 200
//! list_databases |                            | db.database.get:200                     | 200 ours !theirs
//! ```
//!
//! **Operation:** an OpenAPI operation ID, or `METHOD /path` for a route outside the document.
//!
//! **Request:** any of `PARAMETER=VALUE` for the path, `?QUERY` and `HEADER:VALUE`, followed by a body. The
//! body is JSON, `<TEXT` with `\n` for line breaks, or `@NAME` for bytes from the test. `$NAME` stands for a
//! variable. A path parameter without a value takes the variable of its name. If there is no such variable,
//! the parameter becomes `ghost`, the name of a resource that does not exist.
//!
//! **Requirement:** all permissions that the request needs, or one of the keywords of [`Requirement`]. A
//! permission is written `[+]ACTION[@SCOPE][:STATUS]`:
//!
//! - `+` grants the permission without testing that the request is refused without it.
//! - `ACTION` may be `admin`, for the built-in admin role.
//! - `SCOPE` is where the permission is needed: `root`, `organisation`, `other`, or by default `project`.
//! - `STATUS` is what a caller without the permission must get, by default 403.
//!
//! The additional word `credentials-token` means that the request needs a token that may create credentials.
//!
//! **Response:** the status, then any of `TEXT` that the body must contain, `!TEXT` that it must not contain,
//! and `$NAME=/POINTER`, which stores a field in a variable. A response to a refused caller must not match
//! this description.
//!
//! | directive | effect |
//! |---|---|
//! | `let NAME=VALUE ...` | sets variables |
//! | `authenticate HEADER VALUE` | from here on, the caller sends this header instead of its token |
//! | `pause NAME` | returns to the test, for set-up that the API cannot do |

use crate::Service;

/// A service's parsed permission table.
#[derive(Debug)]
pub struct Table {
    pub steps: Vec<Step>,
}

/// One line of a table.
#[derive(Debug)]
pub enum Step {
    /// Sets variables from `NAME=VALUE` words.
    Let(String),
    /// Changes how the caller authenticates.
    Authenticate { header: String, value: String },
    /// Returns control to the test, which receives the name of the pause.
    Pause(String),
    /// Sends a request.
    Row(Row),
}

/// A request, what it requires, and its response.
#[derive(Debug)]
pub struct Row {
    /// The line number, for failure messages.
    pub line: usize,
    /// The operation ID, or `METHOD /path`.
    pub operation: String,
    /// The request column, with its variables unexpanded.
    pub request: String,
    /// Who may send the request.
    pub requirement: Requirement,
    /// The response column, with its variables unexpanded.
    pub response: String,
}

/// Who may send a request.
#[derive(Debug)]
pub enum Requirement {
    /// `setup`: the administrator sends the request once. No permission is tested.
    Setup,
    /// `wait`: the administrator repeats the request until the response matches. No permission is tested.
    Wait,
    /// `public`: the request needs no cluster credential.
    Public,
    /// `certificate PATH`: only the workload with this certificate may send the request. Users are refused.
    Certificate(String),
    /// The request needs a signed-in user. The keyword `signed-in` stands for an empty list of permissions.
    User {
        /// The user must hold all of these permissions.
        permissions: Vec<Permission>,
        /// Whether an ordinary access token is refused.
        needs_credentials_token: bool,
    },
}

/// One permission that a request needs.
#[derive(Debug)]
pub struct Permission {
    /// An action such as `vmc.vm.get`, or `admin`.
    pub action: String,
    /// The scope at which the caller must hold the permission.
    pub scope: Scope,
    /// The status that a caller without the permission must get. `None` if that case is not tested.
    pub refusal_status: Option<u16>,
}

/// Where a permission is granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The whole cluster.
    Root,
    /// The organisation of both projects.
    Organisation,
    /// [`crate::PROJECT`].
    Project,
    /// [`crate::OTHER_PROJECT`].
    OtherProject,
}

impl Table {
    /// Reads a service's table. This happens at run time, so that changing a row needs no rebuild.
    #[must_use]
    pub fn load(service: Service) -> Self {
        let text = crate::read_repo_file(&format!("{}/tests/permissions.txt", service.server));
        let steps = (1..)
            .zip(text.lines())
            .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
            .map(|(number, line)| Step::parse(number, line));
        Self {
            steps: steps.collect(),
        }
    }

    /// Returns the rows that test access, which excludes `setup` and `wait` rows.
    pub fn test_rows(&self) -> impl Iterator<Item = &Row> {
        self.steps.iter().filter_map(|step| match step {
            Step::Row(row) if !matches!(row.requirement, Requirement::Setup | Requirement::Wait) => Some(row),
            _ => None,
        })
    }
}

impl Step {
    fn parse(number: usize, line: &str) -> Self {
        match line.split_once(' ') {
            Some(("let", assignments)) => return Self::Let(assignments.to_owned()),
            Some(("pause", name)) => return Self::Pause(name.to_owned()),
            Some(("authenticate", words)) => {
                let (header, value) = words.split_once(' ').expect("a header and its value");
                return Self::Authenticate {
                    header: header.to_owned(),
                    value: value.to_owned(),
                };
            }
            _ => {}
        }
        let columns: Vec<&str> = line.split('|').map(str::trim).collect();
        let [operation, request, requirement, response] = columns[..] else {
            panic!("line {number} of the permission table needs four columns: {line}")
        };
        Self::Row(Row {
            line: number,
            operation: operation.to_owned(),
            request: request.to_owned(),
            requirement: Requirement::parse(requirement),
            response: response.to_owned(),
        })
    }
}

impl Requirement {
    fn parse(text: &str) -> Self {
        let words: Vec<&str> = text.split_whitespace().collect();
        match words[..] {
            [] => panic!("a row has no requirement; write `signed-in` or `public` if it needs no permission"),
            ["setup"] => Self::Setup,
            ["wait"] => Self::Wait,
            ["public"] => Self::Public,
            ["certificate", path] => Self::Certificate(path.to_owned()),
            _ => {
                let mut permissions = Vec::new();
                for &word in &words {
                    if !matches!(word, "signed-in" | "credentials-token") {
                        permissions.push(Permission::parse(word));
                    }
                }
                Self::User {
                    permissions,
                    needs_credentials_token: words.contains(&"credentials-token"),
                }
            }
        }
    }
}

impl Permission {
    fn parse(word: &str) -> Self {
        let (grant, refusal) = word.split_once(':').unwrap_or((word, "403"));
        let (action, scope) = grant.split_once('@').unwrap_or((grant, "project"));
        let scope = match scope {
            "root" => Scope::Root,
            "organisation" => Scope::Organisation,
            "project" => Scope::Project,
            "other" => Scope::OtherProject,
            _ => panic!("unknown scope in `{word}`"),
        };
        let refusal_status = if action.starts_with('+') {
            None
        } else {
            Some(refusal.parse().expect("a status after `:`"))
        };
        Self {
            action: action.trim_start_matches('+').to_owned(),
            scope,
            refusal_status,
        }
    }
}

impl Scope {
    /// Returns the widest scope at which a grant must not satisfy a requirement at this scope.
    pub(crate) const fn widest_insufficient(self) -> Self {
        match self {
            Self::Root => Self::Organisation,
            Self::Organisation | Self::OtherProject => Self::Project,
            Self::Project => Self::OtherProject,
        }
    }
}
