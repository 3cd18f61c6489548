//! Buckets of S3, Google Cloud Storage and Azure as the destination of a backup.
//!
//! Credentials come from environment variables, files and workload identity, as `docs/backup.md` describes.
//! A response may echo a key ID or a signature, so errors include only its code and message.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use object_store::aws::{AmazonS3ConfigKey, Checksum};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::path::Path;
use object_store::{Certificate, ClientOptions, ObjectStoreExt, RetryConfig};

use crate::destination::listing::{Client, Lister};
use crate::destination::objects::{ListedObject, Objects, PageVisitor};
use crate::destination::profile;
use crate::destination::timeout::{self, Request};
use crate::error::{Error, Result};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Retries are few and brief, because the caller tries again later anyway.
const RETRIES_MAX: usize = 3;
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// The paths at which the instance metadata services of AWS, Google and Azure offer credentials.
const METADATA_PATHS: [&str; 4] = [
    "/latest/api/token",
    "/latest/meta-data/iam/security-credentials",
    "/computeMetadata/v1/instance/service-accounts",
    "/metadata/identity/oauth2/token",
];

/// A bucket, and the path of the backup in it.
pub(crate) struct Cloud {
    /// `None` after a failed request, so that the next one reads the credentials again.
    client: Mutex<Option<Arc<dyn Client>>>,
    lister: Lister,
    root: Path,
    url: String,
}

/// Prints only the URL, because the client contains credentials.
impl fmt::Debug for Cloud {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

impl Cloud {
    /// Opens the bucket of an `s3://`, `gs://` or `az://` URL. Makes no request.
    ///
    /// Fails with [`Error::Store`] if settings or credentials are missing or cannot be read.
    pub(crate) fn open(url: &str, path: &str) -> Result<Cloud> {
        let root = Path::parse(path.trim_matches('/'));
        Ok(Cloud {
            client: Mutex::new(Some(Cloud::new_client(url)?)),
            lister: Lister::default(),
            root: root.map_err(|error| settings_error(url, describe_error(&error.into())))?,
            url: url.to_owned(),
        })
    }

    fn new_client(url: &str) -> Result<Arc<dyn Client>> {
        let to_error = |error| settings_error(url, describe_error(&error));
        let retry = RetryConfig {
            max_retries: RETRIES_MAX,
            retry_timeout: RETRY_TIMEOUT,
            ..RetryConfig::default()
        };
        let store: Box<dyn Client> = if url.starts_with("s3://") {
            let environment = std::env::vars_os()
                .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
            let mut builder = profile::settings(&environment.collect())
                .map_err(|error| settings_error(url, error.to_string()))?;
            let options = with_ca_bundle(client_options("AWS_", profile::endpoint(&builder)), url)?;
            // A bucket with Object Lock refuses puts without a checksum.
            if builder.get_config_value(&AmazonS3ConfigKey::Checksum).is_none() {
                builder = builder.with_checksum_algorithm(Checksum::SHA256);
            }
            let builder = builder.with_client_options(options).with_retry(retry).with_url(url);
            Box::new(builder.build().map_err(to_error)?)
        } else if url.starts_with("gs://") {
            let builder = GoogleCloudStorageBuilder::from_env()
                .with_client_options(client_options(
                    "GOOGLE_",
                    std::env::var("GOOGLE_BASE_URL").ok(),
                ))
                .with_retry(retry)
                .with_url(url);
            Box::new(builder.build().map_err(to_error)?)
        } else {
            let endpoint = std::env::var("AZURE_STORAGE_ENDPOINT")
                .or_else(|_| std::env::var("AZURE_ENDPOINT"));
            let builder = MicrosoftAzureBuilder::from_env()
                .with_client_options(client_options("AZURE_", endpoint.ok()))
                .with_retry(retry)
                .with_url(url);
            Box::new(builder.build().map_err(to_error)?)
        };
        Ok(store.into())
    }

    fn client_slot(&self) -> MutexGuard<'_, Option<Arc<dyn Client>>> {
        self.client.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn client(&self) -> Result<Arc<dyn Client>> {
        let mut slot = self.client_slot();
        let client = slot.take().map_or_else(|| Cloud::new_client(&self.url), Ok)?;
        Ok(Arc::clone(slot.insert(client)))
    }

    fn path(&self, name: &str) -> Path {
        name.split('/')
            .filter(|part| !part.is_empty())
            .fold(self.root.clone(), |path, part| path.join(part))
    }

    /// Returns an object's name relative to the backup's URL.
    fn name(&self, location: &str) -> String {
        location
            .strip_prefix(self.root.as_ref())
            .unwrap_or(location)
            .trim_start_matches('/')
            .to_owned()
    }

    fn with_relative_names(&self, mut objects: Vec<ListedObject>) -> Vec<ListedObject> {
        for object in &mut objects {
            object.name = self.name(&object.name);
        }
        objects
    }

    /// Waits for the response to a request. Any failure discards the client, so that the next request reloads
    /// the credentials. Providers report expired credentials with too many different codes to single them
    /// out.
    async fn send<T>(
        &self,
        request: &Request,
        response: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T> {
        request.wait(&self.url, catch_panic(response)).await?.map_err(|error| {
            *self.client_slot() = None;
            request.error(&self.url, with_remedy(&self.url, &error))
        })
    }
}

impl Objects for Cloud {
    fn put<'a>(&'a self, name: &'a str, body: Bytes) -> BoxFuture<'a, Result<()>> {
        async move {
            let client = self.client()?;
            let path = self.path(name);
            let request = Request::put(name, body.len());
            self.send(&request, client.put(&path, body.into())).await?;
            Ok(())
        }
        .boxed()
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Bytes>> {
        async move {
            let client = self.client()?;
            let request = Request::get(name);
            let download = async {
                let object = match client.get(&self.path(name)).await {
                    Err(object_store::Error::NotFound { .. }) => return Ok(None),
                    object => object?,
                };
                let size = object.meta.size;
                let body_stream = object.into_stream().inspect_ok(|_| request.progress.advance());
                object_store::collect_bytes(body_stream, Some(size)).await.map(Some)
            };
            self.send(&request, download).await?.ok_or_else(|| Error::Missing(name.to_owned()))
        }
        .boxed()
    }

    fn list<'a>(&'a self, folder: &'a str) -> BoxFuture<'a, Result<Vec<ListedObject>>> {
        async move {
            let mut objects = Vec::new();
            let mut collect = |page| {
                objects.extend(page);
                true
            };
            self.scan(folder, &mut collect).await?;
            objects.sort_by(|a, b| a.name.cmp(&b.name));
            Ok(objects)
        }
        .boxed()
    }

    fn scan<'a>(
        &'a self,
        folder: &'a str,
        visit: &'a mut PageVisitor<'_>,
    ) -> BoxFuture<'a, Result<()>> {
        async move {
            let client = self.client()?;
            let request = Request::list(folder);
            let mut visit = |page| visit(self.with_relative_names(page));
            let folder = self.path(folder);
            self.send(&request, self.lister.scan(&*client, &request, &folder, &mut visit)).await
        }
        .boxed()
    }

    fn list_between<'a>(
        &'a self,
        folder: &'a str,
        start: &'a str,
        end: Option<&'a str>,
    ) -> BoxFuture<'a, Result<Vec<ListedObject>>> {
        async move {
            let client = self.client()?;
            let request = Request::list(folder);
            let [folder, start] = [folder, start].map(|name| self.path(name));
            let end = end.map(|end| String::from(self.path(end)));
            let listing =
                self.lister.list_between(&*client, &request, &folder, &start, end.as_deref());
            Ok(self.with_relative_names(self.send(&request, listing).await?))
        }
        .boxed()
    }

    fn folders(&self) -> BoxFuture<'_, Result<Vec<String>>> {
        async move {
            let client = self.client()?;
            let root = Some(&self.root).filter(|root| !root.as_ref().is_empty());
            let listing = self.send(&Request::folders(), client.list_with_delimiter(root)).await?;
            Ok(listing.common_prefixes.iter().map(|path| self.name(path.as_ref())).collect())
        }
        .boxed()
    }

    fn delete<'a>(&'a self, names: &'a [String]) -> BoxFuture<'a, Result<()>> {
        async move {
            let client = self.client()?;
            let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
            let deletion = async {
                let mut responses = client.delete_stream(stream::iter(paths).boxed());
                let mut outcome = Ok(());
                while let Some(response) = responses.next().await {
                    match response {
                        Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                        Err(error) => outcome = Err(error),
                    }
                }
                outcome
            };
            self.send(&Request::delete(names.len()), deletion).await
        }
        .boxed()
    }
}

fn settings_error(url: &str, problem: String) -> Error {
    Error::Store {
        destination: url.to_owned(),
        action: "use the settings in the environment".to_owned(),
        problem,
    }
}

/// Returns the HTTP client options: kvd's defaults, overridden by environment variables such as
/// `AWS_PROXY_URL`. The builder has already read those variables, but `with_client_options` overwrites what
/// it read, so this function reads them again. An `http://` endpoint allows plain HTTP.
fn client_options(variable_prefix: &str, endpoint: Option<String>) -> ClientOptions {
    let defaults = ClientOptions::new()
        .with_timeout(timeout::READ_TIMEOUT)
        .with_connect_timeout(CONNECT_TIMEOUT)
        // Skip the system's CA certificates if there are none. The library would otherwise fail, even for
        // plain HTTP.
        .with_no_system_certificates(kvd_tls::Roots::of_system().is_err())
        .with_allow_http(endpoint.is_some_and(|url| url.starts_with("http://")));
    let settings = std::env::vars_os().filter_map(|(name, value)| {
        let key =
            name.to_str()?.strip_prefix(variable_prefix)?.to_ascii_lowercase().parse().ok()?;
        Some((key, value.into_string().ok().filter(|value| !value.is_empty())?))
    });
    settings.fold(defaults, |options, (key, value)| options.with_config(key, value))
}

/// Adds the CAs in the file `AWS_CA_BUNDLE` to those of the system.
fn with_ca_bundle(options: ClientOptions, url: &str) -> Result<ClientOptions> {
    let Some(path) = std::env::var_os("AWS_CA_BUNDLE").filter(|path| !path.is_empty()) else {
        return Ok(options);
    };
    let to_error = |problem: String| Error::Store {
        destination: url.to_owned(),
        action: format!("use AWS_CA_BUNDLE {path:?}"),
        problem,
    };
    let pem =
        kvd_base::text_file::load(path.as_ref()).map_err(|error| to_error(error.to_string()))?;
    let certificates = kvd_tls::pem::certificates(pem.as_bytes())
        .map_err(|error| to_error(error.to_string()))?
        .iter()
        .map(|der| Certificate::from_der(der))
        .collect::<object_store::Result<Vec<_>>>()
        .map_err(|error| to_error(describe_error(&error)))?;
    if certificates.is_empty() {
        return Err(to_error("it has no certificate in PEM format".to_owned()));
    }
    Ok(certificates.into_iter().fold(options, ClientOptions::with_root_certificate))
}

/// Awaits a request and turns a panic into an error. The client library panics if a credential is not a valid
/// header value.
async fn catch_panic<T>(
    request: impl Future<Output = object_store::Result<T>>,
) -> object_store::Result<T> {
    AssertUnwindSafe(request).catch_unwind().await.unwrap_or_else(|_| {
        Err(object_store::Error::Generic {
            store: "client",
            source:
                "the credentials cannot be sent in an HTTP header: check that a token file does not end with a line break"
                    .into(),
        })
    })
}

/// Describes an error and its causes, omitting any part of the request that the server echoed.
fn describe_error(error: &object_store::Error) -> String {
    if let Some(text) = kvd_tls::explain_within(error) {
        return text;
    }
    let mut text = error.to_string();
    let causes = std::iter::successors(std::error::Error::source(error), |cause| cause.source());
    for cause in causes.map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    let (summary, body) = text.split_once('<').unwrap_or((&text, ""));
    // URLs in the message may contain a password or a request signature.
    let summary = kvd_base::secret::hide_credentials_in(summary);
    let summary = summary.trim_end_matches([' ', ':']);
    let details: Vec<String> =
        ["Code", "Message"].into_iter().filter_map(|name| find_xml_element(body, name)).collect();
    if details.is_empty() {
        summary.to_owned()
    } else {
        format!("{summary}: {}", details.join(": "))
    }
}

fn find_xml_element(body: &str, name: &str) -> Option<String> {
    let (_, rest) = body.split_once(&format!("{name}>"))?;
    Some(rest.split_once('<')?.0.to_owned())
}

/// Appends advice if the problem is an unknown CA or missing credentials. A failed request to the instance
/// metadata service means that credentials are missing, because the library looks there last.
fn with_remedy(url: &str, error: &object_store::Error) -> String {
    let problem = describe_error(error);
    if kvd_tls::is_unknown_ca(error) {
        let variable = if url.starts_with("s3://") { "AWS_CA_BUNDLE" } else { "SSL_CERT_FILE" };
        return format!("{problem}; set {variable} to the file that contains the server's CA");
    }
    let folder = format!("{url}/");
    let tried_instance_metadata =
        METADATA_PATHS.iter().any(|path| problem.contains(path) && !folder.contains(path));
    let variables = match url.split_once("://") {
        _ if !tried_instance_metadata => return problem,
        Some(("s3", _)) => "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
        Some(("gs", _)) => "GOOGLE_APPLICATION_CREDENTIALS",
        _ => "AZURE_STORAGE_ACCOUNT_KEY",
    };
    format!("there are no credentials: set {variables}, or give the machine a role ({problem})")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_panic_of_the_client_library_is_an_error() {
        let request = async { panic!("InvalidHeaderValue") };
        let error = catch_panic::<()>(request).await.unwrap_err();
        assert!(describe_error(&error).contains("line break"), "{error}");
    }

    #[test]
    fn a_folder_is_not_mistaken_for_a_metadata_service() {
        let source = "GET /metadata/identity/latest/api/tokens/index: status 500".into();
        let error = object_store::Error::Generic { store: "S3", source };
        assert_eq!(with_remedy("s3://identity/latest/api/tokens", &error), describe_error(&error));
    }

    #[test]
    fn an_error_repeats_nothing_of_the_request() {
        let body = "status 403 Forbidden: <?xml version=\"1.0\"?><Error><Code>InvalidAccessKeyId</Code>\
                    <Message>The key does not exist.</Message><AWSAccessKeyId>AKIA1</AWSAccessKeyId></Error>";
        let error = object_store::Error::Generic { store: "S3", source: body.into() };
        assert_eq!(
            with_remedy("s3://bucket", &error),
            "Generic S3 error: status 403 Forbidden: InvalidAccessKeyId: The key does not exist."
        );
    }
}
