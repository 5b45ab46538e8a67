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
//! **Request:** any of `PARAMETER=VALUE` for the path, `?QUERY` and `HEADER:VALUE`, then a body: JSON, `<TEXT` with `\n` for
//! line breaks, or `@NAME` for bytes from the test. A path parameter defaults to the variable of its name, or else to
//! `ghost`. `$NAME` stands for a variable.
//!
//! **Requirement:** all permissions that the request needs, or one of the words of [`Requirement`]. A permission is needed on
//! the project, unless `@root`, `@organisation` or `@other` follows. Its lack gives 403, unless `:STATUS` follows. The name
//! `admin` stands for that built-in role, and `credentials-token` for a token that may create credentials.
//! After a `+`, a permission is only granted, and its lack is not tested.
//!
//! **Response:** the status, then any of `TEXT` that the body contains, `!TEXT` that it lacks, and `$NAME=/POINTER`, which
//! stores a field in a variable. No refusal may fit this description.
//!
//! | directive | effect |
//! |---|---|
//! | `let NAME=VALUE ...` | sets variables |
//! | `authenticate HEADER VALUE` | from here on, the caller sends this header instead of its token |
//! | `pause NAME` | returns to the test, for set-up that the API cannot do |

use crate::Service;

/// A service's table.
#[derive(Debug)]
pub struct Table {
    /// Its lines, without comments.
    pub steps: Vec<Step>,
}

/// One line of a table.
#[derive(Debug)]
pub enum Step {
    /// Sets variables from `NAME=VALUE` words.
    Let(String),
    /// Changes how the caller authenticates.
    Authenticate {
        /// The header's name.
        header: String,
        /// The header's value.
        value: String,
    },
    /// Returns this name to the test.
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
    /// `setup`: the administrator sends it once. It tests nothing.
    Setup,
    /// `wait`: the administrator repeats it until the response fits. It tests nothing.
    Wait,
    /// `public`: it needs no credential of the cluster.
    Public,
    /// `certificate PATH`: only this workload may send it, and no user.
    Certificate(String),
    /// It needs a signed-in user. `signed-in` is the empty list of permissions.
    User {
        /// All of these.
        permissions: Vec<Permission>,
        /// Whether an ordinary access token is refused.
        needs_credentials_token: bool,
    },
}

/// One permission that a request needs.
#[derive(Debug)]
pub struct Permission {
    /// Such as `vmc.vm.get`, or `admin`.
    pub action: String,
    /// Where the caller needs it.
    pub scope: Scope,
    /// The status for a caller without it. `None` if it is only granted.
    pub refusal: Option<u16>,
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
    /// Reads a service's table. It is read at run time, so that a changed row needs no build.
    #[must_use]
    pub fn of(service: Service) -> Self {
        let text = crate::read(&format!("{}/tests/permissions.txt", service.server));
        let steps = (1..)
            .zip(text.lines())
            .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
            .map(|(number, line)| Step::parse(number, line));
        Self {
            steps: steps.collect(),
        }
    }

    /// The rows that test something.
    pub fn tests(&self) -> impl Iterator<Item = &Row> {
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
                let is_permission = |word: &&&str| !["signed-in", "credentials-token"].contains(word);
                Self::User {
                    permissions: words
                        .iter()
                        .filter(is_permission)
                        .map(|word| Permission::parse(word))
                        .collect(),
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
        Self {
            action: action.trim_start_matches('+').to_owned(),
            scope,
            refusal: (!action.starts_with('+')).then(|| refusal.parse().expect("a status after `:`")),
        }
    }
}

impl Scope {
    /// The widest scope where a grant must not count for this one.
    pub(crate) const fn insufficient(self) -> Self {
        match self {
            Self::Root => Self::Organisation,
            Self::Organisation | Self::OtherProject => Self::Project,
            Self::Project => Self::OtherProject,
        }
    }
}
