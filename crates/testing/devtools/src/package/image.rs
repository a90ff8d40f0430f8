//! Builds a single-layer container image in the OCI image layout, plus the manifest that `docker load` needs.
//!
//! The `Dockerfile` has the same settings, and a test compares the two.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{PULSAR_TOOL_NAMES, Program, TarBuilder, VERSION, architecture};
use crate::run::{Failed, failed};

/// The numeric user and group id under which the server runs in the container.
const USER: u64 = 10_000;

/// Where Debian, Fedora and SUSE keep their CA certificates.
const CA_FILES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/ca-bundle.pem"];

/// Reads the certificates with which the server verifies object stores and OpenID Connect issuers.
pub(super) fn ca_certificates(given: Option<&Path>) -> Result<String, Failed> {
    let path = given.or_else(|| CA_FILES.into_iter().map(Path::new).find(|path| path.exists()));
    let path = path.ok_or_else(|| Failed("this machine has no CA certificates: use --ca-certificates".to_owned()))?;
    let text = fs::read_to_string(path).map_err(|error| Failed(format!("cannot read {}: {error}", path.display())))?;
    if !text.contains("BEGIN CERTIFICATE") || text.contains("PRIVATE KEY") {
        return Err(Failed(format!("{} must hold certificates in PEM, and no private key", path.display())));
    }
    Ok(text)
}

pub(super) fn image(programs: &[Program], ca_certificates: &str) -> Result<Vec<u8>, Failed> {
    let mut files = TarBuilder::new("");
    files.folder("bin/", 0o755, 0)?;
    files.programs("bin/", programs)?;
    for name in PULSAR_TOOL_NAMES {
        files.link(&format!("bin/{name}"), "hulse")?;
    }
    for folder in ["pulsar/", "pulsar/bin/"] {
        files.folder(folder, 0o755, 0)?;
    }
    for name in PULSAR_TOOL_NAMES.into_iter().chain(["pulsar"]) {
        files.link(&format!("pulsar/bin/{name}"), "/bin/hulse")?;
    }
    files.folder("pulsar/data/", 0o1777, 0)?;
    // Any user may run the server, which keeps its own directory private.
    files.folder("data/", 0o1777, 0)?;
    files.link("data/bin", "/pulsar/bin")?;
    files.folder("tmp/", 0o1777, 0)?;
    files.folder("etc/", 0o755, 0)?;
    files.add("etc/passwd", format!("hulse:x:{USER}:{USER}::/data:/bin/false\n").as_bytes(), 0o644)?;
    files.folder("etc/ssl/", 0o755, 0)?;
    files.folder("etc/ssl/certs/", 0o755, 0)?;
    files.add("etc/ssl/certs/ca-certificates.crt", ca_certificates.as_bytes(), 0o644)?;
    let layer = files.end()?;

    let config = json!({
        "architecture": architecture(),
        "os": "linux",
        "config": {
            "User": format!("{USER}:{USER}"),
            "Entrypoint": ["/bin/hulse"],
            "Cmd": ["standalone", "--data-dir", "/data/standalone"],
            // Bind to all interfaces, because a container is reachable only through ports that were published on
            // purpose.
            "Env": [
                "PATH=/bin",
                "HULSE_CONTAINER_VOLUME=/data",
                "PULSAR_PREFIX_bindAddress=0.0.0.0",
                "PULSAR_PREFIX_advertisedAddress=localhost",
            ],
            "ExposedPorts": { "6650/tcp": {}, "8080/tcp": {} },
            "Volumes": { "/data": {} },
            "WorkingDir": "/data",
            "StopSignal": "SIGTERM",
            "Labels": { "org.opencontainers.image.title": "hulse", "org.opencontainers.image.version": VERSION },
        },
        "rootfs": { "type": "layers", "diff_ids": [digest(&layer)] },
    });
    let config = text(&config)?;
    let manifest = text(&json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": descriptor("application/vnd.oci.image.config.v1+json", &config),
        "layers": [descriptor("application/vnd.oci.image.layer.v1.tar", &layer)],
    }))?;
    let name = format!("hulse:{VERSION}");
    let mut listed = descriptor("application/vnd.oci.image.manifest.v1+json", &manifest);
    listed["annotations"] = json!({ "io.containerd.image.name": format!("docker.io/library/{name}"), "org.opencontainers.image.ref.name": VERSION });
    let index =
        json!({ "schemaVersion": 2, "mediaType": "application/vnd.oci.image.index.v1+json", "manifests": [listed] });
    let for_docker = json!([{ "Config": blob(&config), "RepoTags": [name, "hulse:latest"], "Layers": [blob(&layer)] }]);

    let mut image = TarBuilder::new("");
    image.add("oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#, 0o644)?;
    image.add("index.json", &text(&index)?, 0o644)?;
    image.add("manifest.json", &text(&for_docker)?, 0o644)?;
    for content in [&config, &manifest, &layer] {
        image.add(&blob(content), content, 0o644)?;
    }
    image.end()
}

fn text(value: &Value) -> Result<Vec<u8>, Failed> {
    serde_json::to_vec(value).map_err(failed)
}

fn descriptor(kind: &str, content: &[u8]) -> Value {
    json!({ "mediaType": kind, "digest": digest(content), "size": content.len() })
}

fn digest(content: &[u8]) -> String {
    format!("sha256:{}", hex(content))
}

fn blob(content: &[u8]) -> String {
    format!("blobs/sha256/{}", hex(content))
}

fn hex(content: &[u8]) -> String {
    Sha256::digest(content).iter().map(|byte| format!("{byte:02x}")).collect()
}
