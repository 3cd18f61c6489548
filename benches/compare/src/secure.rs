//! TLS and users, set up the same on both sides. Certificates are made here, users over the API.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::ValueEnum;
use kvd_api::pb::authpb::{Permission, permission};
use kvd_api::pb::etcdserverpb::auth_client::AuthClient;
use kvd_api::pb::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, AuthenticateRequest,
};
use kvd_tests::pki::{Authority, Issued, Leaf};
use kvd_tests::secure::Identity;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

/// The user of the loads, and its password and role.
pub(crate) const USER: &str = "bench";
pub(crate) const PASSWORD: &str = "of no worth";
/// Prefixes of the keys that the loads read and write.
const PREFIXES: [&str; 2] = ["key/", "watched/"];

/// Authentication of the clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Auth {
    /// There are no users.
    None,
    /// A token that the servers remember.
    Simple,
    /// A signed token, ES256.
    Jwt,
    /// The common name of the client's certificate; needs TLS.
    Cn,
}

/// The security settings of all ports.
#[derive(Clone, Copy, Debug)]
pub struct Security {
    /// Authentication of the clients.
    pub auth: Auth,
    /// mTLS for members, and for clients without a password. [`Auth::Cn`] turns it on, too.
    pub tls: bool,
}

impl Security {
    /// Reports whether the ports speak TLS.
    pub fn tls(self) -> bool {
        self.tls || self.auth == Auth::Cn
    }

    /// Returns the text that follows the workload's name in the report. It is empty without TLS and
    /// users.
    pub fn suffix(self) -> String {
        let mut suffix = String::new();
        if self.tls() {
            suffix.push_str(" +tls");
        }
        match self.auth {
            Auth::None => {}
            Auth::Simple => suffix.push_str(" +auth simple"),
            Auth::Jwt => suffix.push_str(" +auth jwt"),
            Auth::Cn => suffix.push_str(" +auth cn"),
        }
        suffix
    }

    /// Reports whether clients log in with a password.
    fn has_passwords(self) -> bool {
        matches!(self.auth, Auth::Simple | Auth::Jwt)
    }
}

/// Adds the token to each request, if there is one.
#[derive(Clone, Debug, Default)]
pub struct Token(Option<MetadataValue<Ascii>>);

impl Interceptor for Token {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.0 {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok(request)
    }
}

/// A connection that sends the client's token.
pub type Connection = InterceptedService<Channel, Token>;

/// A TCP or TLS stream.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// A connection for a client that writes the protocol itself.
pub struct Socket {
    pub stream: Box<dyn Stream>,
    pub scheme: &'static str,
    pub address: String,
    pub token: Option<String>,
}

/// The files that servers are started with, and the certificates of clients.
pub struct Setup {
    security: Security,
    flags: Vec<String>,
    /// The identities of the load and of the client that makes the users. `None` without TLS.
    identities: Option<(Identity, Identity)>,
    token: Token,
}

impl Setup {
    /// Writes certificates and keys into `folder`.
    pub fn new(security: Security, folder: &Path) -> Result<Setup> {
        let mut flags = Vec::new();
        if security.auth == Auth::Jwt {
            let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
            let private = folder.join("jwt.key");
            let public = folder.join("jwt.pub");
            fs::write(&private, key.serialize_pem())?;
            fs::write(&public, key.public_key_pem())?;
            let private = private.display();
            let public = public.display();
            flags.push("--auth-token".to_owned());
            flags.push(format!("jwt,sign-method=ES256,priv-key={private},pub-key={public},ttl=1h"));
        }
        let identities =
            if security.tls() { Some(certificates(security, folder, &mut flags)?) } else { None };
        Ok(Setup { security, flags, identities, token: Token::default() })
    }

    /// The flags of the servers.
    pub fn flags(&self) -> &[String] {
        &self.flags
    }

    /// `http` or `https`.
    pub fn scheme(&self) -> &'static str {
        if self.security.tls() { "https" } else { "http" }
    }

    /// Connects the load to `address`.
    pub async fn connect(&self, address: &str) -> Result<Connection> {
        let identity = self.identities.as_ref().map(|(load, _)| load);
        let channel = channel(identity, address).await?;
        Ok(InterceptedService::new(channel, self.token.clone()))
    }

    /// Opens a socket to `address`. With TLS, it uses the certificate in `folder` and offers `protocol`.
    pub async fn open(&self, address: String, folder: &Path, protocol: &str) -> Result<Socket> {
        let tcp = TcpStream::connect(&address).await?;
        tcp.set_nodelay(true)?;
        let stream: Box<dyn Stream> = if self.security.tls() {
            Box::new(load_identity(folder, protocol)?.handshake(tcp).await?)
        } else {
            Box::new(tcp)
        };
        let token = self.token.0.as_ref().map(|token| token.to_str().map(str::to_owned));
        Ok(Socket { stream, scheme: self.scheme(), address, token: token.transpose()? })
    }

    /// Makes the users and turns auth on. Does nothing if clients do not authenticate.
    pub async fn make_users(&mut self, address: &str) -> Result<()> {
        if self.security.auth == Auth::None {
            return Ok(());
        }
        let identity = self.identities.as_ref().map(|(_, root)| root);
        let mut auth = AuthClient::new(channel(identity, address).await?);
        for name in ["root", USER] {
            let password = if self.security.has_passwords() { PASSWORD } else { "" };
            let user = AuthUserAddRequest {
                name: name.to_owned(),
                password: password.to_owned(),
                options: Some(kvd_api::pb::authpb::UserAddOptions {
                    no_password: password.is_empty(),
                }),
                ..AuthUserAddRequest::default()
            };
            auth.user_add(user).await.context("adding a user")?;
            auth.role_add(AuthRoleAddRequest { name: name.to_owned() })
                .await
                .context("adding a role")?;
            auth.user_grant_role(AuthUserGrantRoleRequest {
                user: name.to_owned(),
                role: name.to_owned(),
            })
            .await
            .context("granting a role")?;
        }
        for prefix in PREFIXES {
            auth.role_grant_permission(AuthRoleGrantPermissionRequest {
                name: USER.to_owned(),
                perm: Some(Permission {
                    perm_type: permission::Type::Readwrite as i32,
                    key: prefix.into(),
                    range_end: prefix.replace('/', "0").into(),
                }),
            })
            .await
            .context("granting a permission")?;
        }
        auth.auth_enable(AuthEnableRequest {}).await?;
        self.token = self.log_in(address).await?;
        Ok(())
    }

    /// Gets a token if users have passwords.
    ///
    /// Errors: when the server gives no token within a minute. Members that have just elected a
    /// leader may not know the user yet.
    async fn log_in(&self, address: &str) -> Result<Token> {
        if !self.security.has_passwords() {
            return Ok(Token::default());
        }
        let identity = self.identities.as_ref().map(|(load, _)| load);
        let mut auth = AuthClient::new(channel(identity, address).await?);
        let request = AuthenticateRequest { name: USER.to_owned(), password: PASSWORD.to_owned() };
        let answer = tokio::time::timeout(Duration::from_secs(60), auth.authenticate(request));
        let token = answer.await?.context("logging in")?.into_inner().token;
        Ok(Token(Some(token.parse()?)))
    }
}

/// Reads the load's certificate from the folder of a [`Setup`]. The client offers only `protocol` by ALPN.
fn load_identity(folder: &Path, protocol: &str) -> Result<Identity> {
    let certificate = Issued {
        cert: fs::read_to_string(folder.join("load.pem"))?,
        key: fs::read_to_string(folder.join("load.key"))?,
    };
    Identity::with_protocols(
        &fs::read_to_string(folder.join("ca.pem"))?,
        Some(&certificate),
        &[protocol.as_bytes()],
    )
}

async fn channel(identity: Option<&Identity>, address: &str) -> Result<Channel> {
    match identity {
        Some(identity) => identity.channel(address).await,
        None => {
            let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
            Ok(endpoint.tcp_nodelay(true).connect().await?)
        }
    }
}

fn certificates(
    security: Security,
    folder: &Path,
    flags: &mut Vec<String>,
) -> Result<(Identity, Identity)> {
    let authority = Authority::new("kvd-compare")?;
    let path = |name: &str| folder.join(name).display().to_string();
    let server = authority.issue(&Leaf::new("server", 1))?;
    fs::write(path("ca.pem"), authority.pem())?;
    fs::write(path("server.pem"), &server.cert)?;
    fs::write(path("server.key"), &server.key)?;
    let mut add = |flag: &str, value: String| flags.push(format!("{flag}={value}"));
    for prefix in ["--", "--peer-"] {
        add(&format!("{prefix}cert-file"), path("server.pem"));
        add(&format!("{prefix}key-file"), path("server.key"));
        if prefix == "--peer-" || !security.has_passwords() {
            add(&format!("{prefix}trusted-ca-file"), path("ca.pem"));
            add(&format!("{prefix}client-cert-auth"), true.to_string());
        }
    }
    let load = authority.issue(&Leaf::new(USER, 2))?;
    fs::write(path("load.pem"), &load.cert)?;
    fs::write(path("load.key"), &load.key)?;
    let root = authority.issue(&Leaf::new("root", 3))?;
    Ok((load_identity(folder, "h2")?, Identity::new(&authority.pem(), Some(&root))?))
}
