//! Role and name of a certificate's owner.

use std::fmt;
use std::str::FromStr;

use mosec_types::{NodeId, Scope};
use rustls_pki_types::{CertificateDer, ServerName};

use crate::error::TlsError;

/// The account of the consoles of Compose and Helm. They renew while they run, and get a new identity when they start.
pub const CONSOLE_ACCOUNT: &str = "user/mosec-console";

/// Role of a process or user. It determines their permissions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    Gateway,
    Agent,
    ControlPlane,
    /// A user who can change everything, including the access of others.
    Admin,
    /// A user who can deploy and change services.
    Deployer,
    /// A user with read-only access.
    Viewer,
}

/// Previous name of the role admin. Certificates that contain it remain valid until they expire.
const OLD_ADMIN_NAME: &str = "operator";

impl Role {
    pub const ALL: [Self; 6] = [
        Self::Gateway,
        Self::Agent,
        Self::ControlPlane,
        Self::Admin,
        Self::Deployer,
        Self::Viewer,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Gateway => "gateway",
            Self::Agent => "agent",
            Self::ControlPlane => "control-plane",
            Self::Admin => "admin",
            Self::Deployer => "deployer",
            Self::Viewer => "viewer",
        }
    }

    /// Returns whether this is a role of users, and not of processes.
    pub fn is_user(self) -> bool {
        matches!(self, Self::Admin | Self::Deployer | Self::Viewer)
    }

    /// Returns the DNS name in all certificates with this role. Clients require it from servers with this role.
    pub fn dns_name(self) -> &'static str {
        match self {
            Self::Gateway => "gateway.mosec",
            Self::Agent => "agent.mosec",
            Self::ControlPlane => "control-plane.mosec",
            Self::Admin => "admin.mosec",
            Self::Deployer => "deployer.mosec",
            Self::Viewer => "viewer.mosec",
        }
    }

    /// Returns [`Role::dns_name`] as the type that rustls needs.
    pub fn server_name(self) -> ServerName<'static> {
        ServerName::try_from(self.dns_name()).expect("the names above are valid DNS names")
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Error for text that is not a role.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown role {0:?}: expected gateway, agent, control-plane, admin, deployer or viewer")]
pub struct UnknownRole(String);

impl FromStr for Role {
    type Err = UnknownRole;

    fn from_str(text: &str) -> Result<Self, UnknownRole> {
        if text == OLD_ADMIN_NAME {
            return Ok(Self::Admin);
        }
        Self::ALL
            .into_iter()
            .find(|role| role.name() == text)
            .ok_or_else(|| UnknownRole(text.to_owned()))
    }
}

/// Owner of a certificate: its role and name.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct PeerIdentity {
    pub role: Role,
    /// Unique among all owners with the same role. For an agent it is the node's name.
    pub name: NodeId,
}

impl PeerIdentity {
    /// Reads the role and name from a certificate. Does not verify the certificate, because TLS does.
    pub fn from_certificate(certificate: &CertificateDer<'_>) -> Result<Self, TlsError> {
        let parsed = webpki::EndEntityCert::try_from(certificate)
            .map_err(|error| TlsError::invalid("certificate", error))?;
        Ok(read_owner(&parsed)?.0)
    }

    /// Returns the name under which this owner is revoked: `<role>/<name>`, or `user/<name>` for all roles of users.
    pub fn account(&self) -> String {
        match self.role.is_user() {
            true => format!("user/{}", self.name),
            false => self.to_string(),
        }
    }

    fn from_uri(uri: &str) -> Result<Self, TlsError> {
        let parts = uri.strip_prefix(SCHEME).and_then(|rest| rest.split_once('/'));
        let (role, name) = parts.ok_or_else(|| {
            TlsError::UnknownOwner(format!("expected {SCHEME}<role>/<name>, found {uri:?}"))
        })?;
        let role = role
            .parse()
            .map_err(|error| TlsError::UnknownOwner(format!("{uri:?}: {error}")))?;
        Ok(Self {
            role,
            name: NodeId::new(name)?,
        })
    }
}

pub(crate) const SCHEME: &str = "mosec://";
/// Precedes the scope in the URI of an owner.
pub(crate) const SCOPE_PREFIX: &str = "?pipelines=";

/// Returns the owner of a certificate and its scope.
pub(crate) fn read_owner(
    certificate: &webpki::EndEntityCert<'_>,
) -> Result<(PeerIdentity, Option<Scope>), TlsError> {
    // A certificate with two such URIs would be ambiguous.
    let mut names = certificate
        .valid_uri_names()
        .filter(|uri| uri.starts_with(SCHEME));
    match (names.next(), names.next()) {
        (Some(uri), None) => match uri.split_once(SCOPE_PREFIX) {
            Some((uri, scope)) => {
                let scope = scope.parse().map_err(TlsError::UnknownOwner)?;
                Ok((PeerIdentity::from_uri(uri)?, Some(scope)))
            }
            None => Ok((PeerIdentity::from_uri(uri)?, None)),
        },
        (None, _) => Err(TlsError::UnknownOwner(format!(
            "it contains no URI {SCHEME}<role>/<name>"
        ))),
        (Some(_), Some(_)) => Err(TlsError::UnknownOwner(format!(
            "it contains several {SCHEME} URIs"
        ))),
    }
}

/// Parses `<role>/<name>`, the format of [`fmt::Display`].
impl FromStr for PeerIdentity {
    type Err = TlsError;

    fn from_str(text: &str) -> Result<Self, TlsError> {
        Self::from_uri(&format!("{SCHEME}{text}"))
    }
}

impl fmt::Display for PeerIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.role, self.name)
    }
}
