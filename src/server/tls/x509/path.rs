//! Path building and validation: a depth-first search from the leaf to a trust anchor.
//!
//! Validity, critical extensions, key usages, path length and name constraints apply to every
//! certificate on the path, including the anchor. Messages follow Go's, which operators search for.

use time::OffsetDateTime;

use super::certificate::Certificate;
use super::extensions::Usage;
use super::policy;

/// Candidate issuers examined for one leaf, as in Go. This also bounds the recursion.
const CANDIDATES_MAX: usize = 100;
/// Comparisons of a name with a name constraint for one leaf.
const COMPARISONS_MAX: usize = 1_000_000;

/// The reason that a leaf has no valid path. The variant selects the TLS alert.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PathError {
    /// No path reaches a trust anchor.
    #[error("{0}")]
    UnknownAuthority(String),
    /// The leaf is outside its validity period.
    #[error("{0}")]
    Expired(String),
    /// The leaf, or every path to an anchor, breaks another rule.
    #[error("{0}")]
    Invalid(String),
}

/// Checks that a valid path leads from `leaf` to one of `anchors`. The intermediates may be in any
/// order and may include unrelated certificates.
///
/// # Errors
/// The defect of a complete path if there is one, otherwise that of the first candidate issuer.
pub(crate) fn validate(
    leaf: &Certificate,
    intermediates: &[Certificate],
    anchors: &[Certificate],
    usage: Usage,
    now_seconds: i64,
) -> Result<(), PathError> {
    check_certificate(leaf, now_seconds)?;
    let mut search = Search {
        intermediates,
        anchors,
        usage,
        now_seconds,
        path: vec![leaf],
        candidates: 0,
        comparisons: 0,
        path_defect: None,
        issuer_hint: None,
    };
    if anchors.iter().any(|anchor| anchor.der == leaf.der) {
        return search.check_path().map_err(PathError::Invalid);
    }
    if search.extend(leaf)? {
        return Ok(());
    }
    let hint = search.issuer_hint.unwrap_or_default();
    Err(match search.path_defect {
        Some(defect) => PathError::Invalid(defect),
        None => PathError::UnknownAuthority(format!("x509: certificate signed by unknown authority{hint}")),
    })
}

struct Search<'a> {
    intermediates: &'a [Certificate],
    anchors: &'a [Certificate],
    usage: Usage,
    now_seconds: i64,
    /// The path so far, leaf first.
    path: Vec<&'a Certificate>,
    candidates: usize,
    comparisons: usize,
    path_defect: Option<String>,
    issuer_hint: Option<String>,
}

impl Search<'_> {
    /// Tries each issuer of `child`, the path's last certificate. Returns true for a valid path.
    fn extend(&mut self, child: &Certificate) -> Result<bool, PathError> {
        let anchors = issuers(child, self.anchors).into_iter().map(|issuer| (issuer, true));
        let intermediates = issuers(child, self.intermediates).into_iter().map(|issuer| (issuer, false));
        for (issuer, is_anchor) in anchors.chain(intermediates) {
            self.candidates += 1;
            if self.candidates > CANDIDATES_MAX {
                let reason = "x509: signature check attempts limit reached while verifying certificate chain";
                return Err(PathError::Invalid(reason.into()));
            }
            if self.path.iter().any(|used| is_same_entity(used, issuer)) {
                continue;
            }
            if let Err(reason) = self.check_issuer(child, issuer, is_anchor) {
                let name = &issuer.common_name;
                self.issuer_hint.get_or_insert_with(|| {
                    format!(
                        " (possibly because of {reason:?} while trying to verify candidate authority certificate {name:?})"
                    )
                });
                continue;
            }
            self.path.push(issuer);
            if is_anchor {
                let Err(defect) = self.check_path() else { return Ok(true) };
                self.path_defect.get_or_insert(defect);
            } else if self.extend(issuer)? {
                return Ok(true);
            }
            self.path.pop();
        }
        Ok(false)
    }

    fn check_issuer(&self, child: &Certificate, issuer: &Certificate, is_anchor: bool) -> Result<(), String> {
        let extensions = &issuer.extensions;
        // Before version 3 a certificate cannot declare itself a CA. Only the operator can.
        if !extensions.is_ca.unwrap_or(is_anchor && issuer.version < 3) || extensions.forbids_cert_sign {
            return Err("x509: invalid signature: parent certificate cannot sign this kind of certificate".into());
        }
        child.verify_signature(&issuer.key)?;
        check_certificate(issuer, self.now_seconds).map_err(|error| error.to_string())?;
        // Unlike RFC 5280, Go also counts self-issued intermediates.
        if extensions.path_length.is_some_and(|limit| self.path.len() - 1 > limit) {
            return Err("x509: too many intermediates for path length constraint".into());
        }
        Ok(())
    }

    /// Applies the rules that need a complete path.
    fn check_path(&mut self) -> Result<(), String> {
        if !self.path.iter().all(|certificate| certificate.extensions.allows(self.usage)) {
            return Err("x509: certificate specifies an incompatible key usage".into());
        }
        if !policy::is_satisfied(&self.path) {
            return Err("x509: no valid chains built: candidate chains with invalid policies".into());
        }
        for (depth, issuer) in self.path.iter().enumerate() {
            let Some(constraints) = &issuer.extensions.name_constraints else { continue };
            for names in self.path[..depth].iter().map(|subordinate| &subordinate.extensions.alt_names) {
                self.comparisons += names.count() * constraints.count();
                if self.comparisons > COMPARISONS_MAX {
                    return Err(format!("x509: name constraints need more than {COMPARISONS_MAX} comparisons"));
                }
                constraints.check(names).map_err(|reason| {
                    format!(
                        "x509: a root or intermediate certificate is not authorized to sign for this name: {reason}"
                    )
                })?;
            }
        }
        Ok(())
    }
}

/// The distinct certificates that have the name of `child`'s issuer. Key identifiers only order them.
fn issuers<'a>(child: &Certificate, pool: &'a [Certificate]) -> Vec<&'a Certificate> {
    let mut seen = std::collections::BTreeSet::new();
    let mut found: Vec<_> =
        pool.iter().filter(|issuer| issuer.subject == child.issuer && seen.insert(&issuer.der)).collect();
    let wanted = &child.extensions.authority_key_id;
    found.sort_by_key(|issuer| match &issuer.extensions.subject_key_id {
        id if id == wanted => 0,
        id if id.is_empty() || wanted.is_empty() => 1,
        _ => 2,
    });
    found
}

/// Detects loops, including those through cross-signed copies of one CA.
fn is_same_entity(a: &Certificate, b: &Certificate) -> bool {
    a.subject == b.subject && a.key == b.key && a.extensions.alt_names == b.extensions.alt_names
}

/// Applies the rules that do not depend on the certificate's position.
fn check_certificate(certificate: &Certificate, now_seconds: i64) -> Result<(), PathError> {
    if certificate.extensions.has_unhandled_critical {
        return Err(PathError::Invalid("x509: unhandled critical extension".into()));
    }
    // `now_seconds` is rounded down, so equality with `not_after` means that it has passed.
    let (relation, limit) = match now_seconds {
        now if now < certificate.not_before => ("before", certificate.not_before),
        now if now >= certificate.not_after => ("after", certificate.not_after),
        _ => return Ok(()),
    };
    let (now, limit) = (rfc3339(now_seconds), rfc3339(limit));
    Err(PathError::Expired(format!(
        "x509: certificate has expired or is not yet valid: current time {now} is {relation} {limit}"
    )))
}

fn rfc3339(seconds: i64) -> String {
    let Ok(time) = OffsetDateTime::from_unix_timestamp(seconds) else { return seconds.to_string() };
    format!("{}T{:02}:{:02}:{:02}Z", time.date(), time.hour(), time.minute(), time.second())
}
