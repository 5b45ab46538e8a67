//! The integration tests of chainfire-server, linked as one binary.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod auth;
mod clock;
mod cluster;
mod common;
mod differential;
mod errors;
mod etcd_client;
mod etcdctl;
mod faults;
mod healing;
mod local_users;
mod members;
mod npm_etcd3;
mod pagination;
mod recovery;
mod scale;
mod services;
mod standalone;
mod start;
mod storage;
mod upgrade;
mod watch;
