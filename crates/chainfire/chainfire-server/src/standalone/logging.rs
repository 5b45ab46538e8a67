//! etcd-compatible logging: JSON lines with zap's keys, or plain text, written to the outputs in
//! `--log-outputs`.

use std::{fmt, fs::File, io, os::unix::fs::OpenOptionsExt, time::SystemTime};

use hearth_service::telemetry::without_routine_messages;
use serde_json::Value;
use tracing::{
    Event, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::{
    EnvFilter,
    fmt::{
        FmtContext, FormatEvent, FormatFields,
        format::Writer,
        writer::{BoxMakeWriter, MakeWriterExt},
    },
    registry::LookupSpan,
};

use super::{StandaloneError, options::Options};

#[derive(Debug)]
pub(super) struct Logging {
    is_json: bool,
    outputs: Vec<String>,
}

impl Logging {
    pub(super) fn new(options: &Options) -> Result<Logging, StandaloneError> {
        let is_json = match options.text("log-format") {
            // capnslog is etcd's older, plain-text logger.
            None => options.text("logger") != Some("capnslog"),
            Some("json") => true,
            Some("console") => false,
            Some(_) => return Err(options.invalid("log-format", "expected json or console")),
        };
        if !matches!(options.text("logger"), None | Some("zap" | "capnslog")) {
            return Err(options.invalid("logger", "expected zap or capnslog"));
        }
        let mut outputs = [options.list("log-outputs"), options.list("log-output")].concat();
        for output in &mut outputs {
            // systemd connects standard error to the journal.
            if matches!(output.as_str(), "default" | "systemd/journal") {
                "stderr".clone_into(output);
            }
        }
        outputs.sort();
        outputs.dedup();
        Ok(Logging { is_json, outputs })
    }

    /// Opens the outputs and installs the global subscriber. A second call in the same process has no effect.
    ///
    /// An output that cannot be opened is logged instead of failing the start, because earlier releases
    /// ignored the flag and their members must still start.
    pub(super) fn init(&self, filter: &str) {
        let mut writers = Vec::new();
        let mut failures = Vec::new();
        for output in &self.outputs {
            match open(output) {
                Ok(writer) => writers.push(writer),
                Err(error) => failures.push((output, error)),
            }
        }
        let combined = writers
            .into_iter()
            .reduce(|combined, next| BoxMakeWriter::new(combined.and(next)));
        let subscriber = tracing_subscriber::fmt()
            .with_env_filter(without_routine_messages(EnvFilter::new(filter)))
            .with_writer(combined.unwrap_or_else(|| BoxMakeWriter::new(io::stderr)))
            .with_ansi(false)
            // Reporting a failed log write would panic if standard error is on the same full disk.
            .log_internal_errors(false);
        let _installed = if self.is_json {
            subscriber.event_format(ZapFormatter).try_init()
        } else {
            subscriber.try_init()
        };
        for (path, error) in failures {
            tracing::error!(path, %error, "cannot open a file of --log-outputs; correct it and restart");
        }
    }
}

fn open(output: &str) -> io::Result<BoxMakeWriter> {
    Ok(match output {
        "stderr" => BoxMakeWriter::new(io::stderr),
        "stdout" => BoxMakeWriter::new(io::stdout),
        path => {
            let file = File::options().create(true).append(true).mode(0o640).open(path);
            BoxMakeWriter::new(file?)
        }
    })
}

/// Formats events as JSON lines in the format of zap, etcd's logging library.
struct ZapFormatter;

impl<S: Subscriber + for<'a> LookupSpan<'a>, N: for<'a> FormatFields<'a> + 'static> FormatEvent<S, N>
    for ZapFormatter
{
    fn format_event(&self, _: &FmtContext<'_, S, N>, mut out: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let metadata = event.metadata();
        let mut fields = Fields::default();
        event.record(&mut fields);
        let level = metadata.level().as_str().to_lowercase();
        // The formatter cannot print a time before 1970.
        let ts = humantime::format_rfc3339_micros(SystemTime::now().max(SystemTime::UNIX_EPOCH));
        write!(
            out,
            r#"{{"level":"{level}","ts":"{ts}","caller":{}"#,
            Value::from(metadata.target())
        )?;
        for (name, value) in fields.0 {
            match name {
                "message" => write!(out, r#","msg":{value}"#)?,
                // Omit the source location fields of events from the `log` crate.
                _ if name.starts_with("log.") => {}
                // Rename a field that would collide with one of zap's keys.
                "level" | "ts" | "caller" | "msg" => write!(out, r#","fields.{name}":{value}"#)?,
                _ => write!(out, ",{}:{value}", Value::from(name))?,
            }
        }
        writeln!(out, "}}")
    }
}

#[derive(Default)]
struct Fields(Vec<(&'static str, Value)>);

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.push((field.name(), value.into()));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.0.push((field.name(), value.into()));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.0.push((field.name(), value.into()));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.0.push((field.name(), value.into()));
    }
}
