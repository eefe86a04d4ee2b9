//! Describes the replicas' use of TLS, for `status` and `why`.

use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use lockstep_client::TlsStatus;
use serde_json::{Value, json};

use crate::text::one_line;
use crate::view::Row;

/// The remaining validity below which a replica's certificate is reported.
const EXPIRY_NOTICE: Duration = Duration::from_hours(168);

/// The state of a certificate that needs renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// It expires within [`EXPIRY_NOTICE`].
    Soon,
    /// It has expired.
    Past,
}

/// Returns the line about TLS above the table, or `None` if no replica has certificates.
pub fn summary(rows: &[Row]) -> Option<String> {
    let not_after = rows.iter().filter_map(|row| row.tls.as_ref()).map(not_after).min()?;
    let mut text = format!("TLS: clients {}", modes(rows, |tls| tls.clients_required));
    // Byzantine peers always use TLS, with their own keys.
    if !rows.iter().any(|row| row.byzantine) {
        text += &format!("; peers {}", modes(rows, |tls| tls.peers_required));
    }
    Some(format!("{text}; certificates valid until {not_after}"))
}

/// Names the mode of one port. During a rollout, it lists the replicas that have each mode.
fn modes(rows: &[Row], is_required: fn(&TlsStatus) -> bool) -> String {
    let mode_of = |row: &Row| row.tls.as_ref().map_or("off", |tls| mode(is_required(tls)));
    let mut groups = Vec::new();
    for mode in ["required", "optional", "off"] {
        let in_mode = rows.iter().filter(|row| row.status().is_some() && mode_of(row) == mode);
        let names = in_mode.map(Row::name).collect::<Vec<_>>().join(", ");
        if !names.is_empty() {
            groups.push((mode, names));
        }
    }
    match groups.as_slice() {
        [(mode, _)] => (*mode).to_owned(),
        groups => groups.iter().map(|(mode, names)| format!("{mode} ({names})")).collect::<Vec<_>>().join(", "),
    }
}

fn mode(is_required: bool) -> &'static str {
    if is_required { "required" } else { "optional" }
}

/// Returns the end of a certificate's validity. A time that cannot be represented counts as the latest one.
fn not_after(tls: &TlsStatus) -> Timestamp {
    let Ok(seconds) = i64::try_from(tls.not_after) else { return Timestamp::MAX };
    Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX)
}

/// Returns the state of a replica's certificate and a message, if it needs renewal.
pub fn expiry(tls: &TlsStatus, now: SystemTime) -> Option<(Expiry, String)> {
    let end = not_after(tls);
    match SystemTime::from(end).duration_since(now) {
        Ok(left) if left > EXPIRY_NOTICE => None,
        Ok(_) => Some((Expiry::Soon, format!("the certificate expires at {end}"))),
        Err(_) => Some((Expiry::Past, format!("the certificate expired at {end}"))),
    }
}

/// Returns a message if a replica cannot use its current certificate files.
pub fn reload_error(tls: &TlsStatus) -> Option<String> {
    let error = &tls.reload_error;
    if error.is_empty() {
        return None;
    }
    Some(format!("the certificate files are not usable, so the previous ones stay in use: {}", one_line(error)))
}

/// Returns the lines below the table.
pub fn warnings(rows: &[Row]) -> Vec<String> {
    let now = SystemTime::now();
    let mut lines = Vec::new();
    for row in rows {
        let Some(tls) = &row.tls else { continue };
        let name = row.name();
        if let Some(message) = reload_error(tls) {
            lines.push(format!("{name}: {message}"));
        }
        if let Some((_, message)) = expiry(tls, now) {
            lines.push(format!("{name}: {message}"));
        }
    }
    lines
}

/// Returns the field `tls` of the structured output.
pub fn value(tls: &TlsStatus) -> Value {
    json!({
        "clients": mode(tls.clients_required),
        "peers": mode(tls.peers_required),
        "certificate": tls.certificate,
        "notAfter": not_after(tls).to_string(),
        "authorities": tls.authorities,
        "reloadError": Some(&tls.reload_error).filter(|error| !error.is_empty()),
        "plaintextClients": tls.plaintext_clients,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::replica;

    #[test]
    fn rollout_and_warnings_name_the_replicas() {
        let mut rows = [replica(1), replica(2), replica(3)];
        assert_eq!(summary(&rows), None);
        let tls = TlsStatus { not_after: u64::MAX, ..TlsStatus::default() };
        rows[0].tls = Some(TlsStatus { clients_required: true, reload_error: "bad\nkey".to_owned(), ..tls.clone() });
        rows[1].tls = Some(TlsStatus { not_after: 86_400, ..tls });
        let expected = "TLS: clients required (r1), optional (r2), off (r3); peers optional (r1, r2), off (r3); \
                        certificates valid until 1970-01-02T00:00:00Z";
        assert_eq!(summary(&rows).as_deref(), Some(expected));
        let [reload, expiry] = &warnings(&rows)[..] else { panic!("expected two warnings") };
        assert!(reload.starts_with("r1: the certificate files are not usable") && !reload.contains('\n'), "{reload}");
        assert_eq!(expiry, "r2: the certificate expired at 1970-01-02T00:00:00Z");
    }
}
