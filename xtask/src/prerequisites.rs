//! What the checks need besides cargo and a C compiler, and how to get it.

use std::path::Path;

use xtask::compute::MODULE_TARGET;
use xtask::run::{self, cargo_program};

/// A program or a part of the toolchain that a machine may lack.
#[derive(Clone, Copy)]
pub(crate) struct Prerequisite {
    /// Installs it if that is possible without root, and returns whether it can be used.
    pub(crate) provide: fn() -> bool,
    /// Tells the developer how to get it.
    pub(crate) advice: &'static str,
}

pub(crate) const RUSTFMT: Prerequisite =
    Prerequisite { provide: || component("fmt", "rustfmt"), advice: "run `rustup component add rustfmt`" };

pub(crate) const CLIPPY: Prerequisite =
    Prerequisite { provide: || component("clippy", "clippy"), advice: "run `rustup component add clippy`" };

pub(crate) const CARGO_DENY: Prerequisite = Prerequisite {
    provide: || succeeds(&cargo_program(), &["deny", "--version"]),
    advice: "run `cargo install --locked cargo-deny`",
};

pub(crate) const WASM_TARGET: Prerequisite = Prerequisite {
    provide: || has_wasm_target() || succeeds("rustup", &["target", "add", MODULE_TARGET]) && has_wasm_target(),
    advice: "run `rustup target add wasm32-unknown-unknown`",
};

pub(crate) const GIT: Prerequisite = Prerequisite {
    provide: || succeeds("git", &["ls-files", "--error-unmatch", "Cargo.toml"]),
    advice: "install git, and work in a clone that you own",
};

pub(crate) const PYTHON: Prerequisite = Prerequisite {
    provide: || succeeds("python3", &["-c", "import ensurepip, sys, venv; sys.exit(sys.version_info < (3, 14))"]),
    advice: "install Python 3.14 with venv; Pulsar's client has no build for 3.15",
};

pub(crate) const NODE: Prerequisite = Prerequisite {
    provide: || {
        succeeds("node", &["-e", "process.exit(parseInt(process.versions.node) < 26 ? 1 : 0)"])
            && succeeds("npm", &["--version"])
    },
    advice: "install Node.js 26 or newer, and npm",
};

pub(crate) const MDBOOK: Prerequisite =
    Prerequisite { provide: || succeeds("mdbook", &["--version"]), advice: "install mdbook 0.5" };

pub(crate) const VALGRIND: Prerequisite =
    Prerequisite { provide: || succeeds("valgrind", &["--version"]), advice: "install valgrind" };

pub(crate) const ETCD: Prerequisite = Prerequisite {
    provide: || succeeds("etcd", &["--version"]),
    advice: "install etcd (Debian: etcd-server and etcd-client)",
};

pub(crate) const MAVEN: Prerequisite =
    Prerequisite { provide: || succeeds("mvn", &["--version"]), advice: "install Java 25 and Maven 3.10" };

pub(crate) const ZOOKEEPER: Prerequisite = Prerequisite {
    provide: || Path::new("/usr/share/java/zookeeper.jar").exists() && succeeds("java", &["-version"]),
    advice: "install ZooKeeper (Debian: zookeeper)",
};

pub(crate) const DOCKER: Prerequisite = Prerequisite {
    provide: || succeeds("docker", &["info"]) && succeeds("docker", &["compose", "version"]),
    advice: "start a Docker engine, and install Docker Compose",
};

/// `KUBECONFIG` alone does not suffice, because a developer may have set it for a cluster that is not meant for tests.
pub(crate) const KUBERNETES: Prerequisite = Prerequisite {
    provide: || {
        ["KUBECONFIG", "HULSE_TEST_LOAD_IMAGE"].iter().all(|name| std::env::var_os(name).is_some())
            && succeeds("helm", &["version"])
            && succeeds("kubectl", &["get", "nodes"])
    },
    advice: "install helm and kubectl, and set KUBECONFIG and HULSE_TEST_LOAD_IMAGE, such as `kind load docker-image`",
};

fn component(cargo_command: &str, name: &str) -> bool {
    let is_installed = || succeeds(&cargo_program(), &[cargo_command, "--version"]);
    is_installed() || succeeds("rustup", &["component", "add", name]) && is_installed()
}

fn has_wasm_target() -> bool {
    run::output("rustc", &["--print", "target-libdir", "--target", MODULE_TARGET])
        .is_ok_and(|directory| Path::new(String::from_utf8_lossy(&directory).trim()).is_dir())
}

fn succeeds(program: &str, arguments: &[&str]) -> bool {
    run::output(program, arguments).is_ok()
}
