//! Runs the Python tests and scripts in `tests/e2e`, in a virtual environment under the build directory.

use std::path::Path;

use xtask::build;
use xtask::run::{self, Failed};

/// What the end-to-end tests need.
const TEST_PACKAGES: &[&str] = &[
    "pulsar-client==3.13.0",
    "fastavro==1.16.0",
    "pytest==9.2.0",
    "pytest-xdist==3.9.0",
    // Clients of the other protocols.
    "celery==5.7.0",
    "confluent-kafka[avro,json,protobuf,schemaregistry]==2.16.2",
    "kafka-python==3.0.13",
    "opentelemetry-proto==1.46.2",
    "paho-mqtt==2.2.0",
    "pika==1.5.2",
    // Clients of the SQL port. polars reads from a URL through connectorx and pyarrow.
    "asyncpg==0.32.0",
    "connectorx==0.4.6",
    "pandas==3.1.2",
    "polars==2.2.0",
    "pyarrow==27.0.0",
    "sqlalchemy==2.1.11",
    // Clients of the databases that connectors write to and read from.
    "cassandra-driver==3.30.1",
    "psycopg[binary]==3.3.11",
    "pymongo==4.21.0",
    "pymysql==1.2.4",
    // Readers of Iceberg tables.
    "duckdb==2.0.0",
    "duckdb-extension-avro==2.0.0",
    "duckdb-extension-iceberg==2.0.0",
    "pyiceberg==0.12.0",
    "pyiceberg-core==0.11.0",
    "pytz==2026.6",
];

/// The S3 server of the tests of tiered storage. It is large, so it has an environment that few commands wait for.
const MOTO_PACKAGES: [&str; 3] = ["moto==5.2.7", "flask==3.1.3", "flask-cors==6.1.0"];

/// The C compiler and linker for other platforms.
const CROSS_PACKAGES: [&str; 2] = ["ziglang==0.17.1", "cargo-zigbuild==0.25.1"];

/// Starts the long run that its first argument names.
const RUN: &str = "tests/e2e/run.py";

/// Runs Python with `arguments` against the server binary at `server`.
pub(crate) fn run(server: &str, arguments: &[&str]) -> Result<(), Failed> {
    let needs_s3 = arguments.contains(&"pytest") || arguments.contains(&"packages_run");
    let moto = if needs_s3 { interpreter_with(&MOTO_PACKAGES)? } else { String::new() };
    let python = interpreter_with(TEST_PACKAGES)?;
    let devtools =
        if needs_devtools(Path::new(""), arguments) { build::dev_binary("devtools")? } else { String::new() };
    let variables = [
        ("HULSE_BIN", server),
        ("HULSE_XTASK", &devtools),
        ("HULSE_E2E_BUILD", &run::clients()),
        ("HULSE_MOTO_PYTHON", &moto),
    ];
    run::command(&python, arguments, &variables)
}

/// Returns whether Python may start `devtools`. It does not if the `arguments` name only files below `root` that do not
/// mention its variable, nor the one module through which others use it.
fn needs_devtools(root: &Path, arguments: &[&str]) -> bool {
    let mentions = |file: &str| {
        let text = std::fs::read_to_string(root.join(file)).ok()?;
        Some(text.contains("XTASK") || text.contains("wheel_run"))
    };
    if let [RUN, name, ..] = arguments {
        let script =
            mentions(&format!("tests/e2e/{name}.py")).or_else(|| mentions(&format!("tests/e2e/runs/{name}.py")));
        return script.unwrap_or(true);
    }
    let mut chosen = arguments.iter().filter(|argument| argument.starts_with("tests/")).peekable();
    chosen.peek().is_none()
        || arguments.iter().any(|argument| ["--ignore", "--deselect"].contains(argument))
        || chosen.any(|test| mentions(test.split_once("::").map_or(*test, |(file, _)| file)).unwrap_or(true))
}

/// Runs the long run `name` of `tests/e2e` against the release binary, which its help does not wait for.
pub(crate) fn script(name: &str, arguments: &[&str]) -> Result<(), Failed> {
    let server = if matches!(arguments, ["--help" | "-h"]) { String::new() } else { build::release_binary()? };
    script_against(&server, name, arguments)
}

/// Runs the long run `name` of `tests/e2e` against the binary at `server`.
pub(crate) fn script_against(server: &str, name: &str, arguments: &[&str]) -> Result<(), Failed> {
    run(server, &[&[RUN, name], arguments].concat())
}

/// Creates the virtual environment of the tests and scripts, which two processes must not do at once.
pub(crate) fn install_test_packages() -> Result<(), Failed> {
    interpreter_with(TEST_PACKAGES).map(drop)
}

/// Runs `cargo xtask try-packages`, which builds its own binaries unless it is given some.
pub(crate) fn try_packages(arguments: &[&str]) -> Result<(), Failed> {
    run("", &[&[RUN, "packages_run"], arguments].concat())
}

/// Runs `cargo xtask platforms`, which builds its own binaries.
pub(crate) fn platforms(arguments: &[&str]) -> Result<(), Failed> {
    let python = interpreter_with(&[&CROSS_PACKAGES, TEST_PACKAGES].concat())?;
    run::command(&python, &[&[RUN, "platforms"], arguments].concat(), &[])
}

/// Returns the interpreter of a virtual environment with these pinned `packages`, and creates it if it is missing
/// or has other packages. It is named after the first.
pub(crate) fn interpreter_with(packages: &[&str]) -> Result<String, Failed> {
    let directory = run::target().join(format!("venv-{}", packages[0].replace("==", "-")));
    let python = directory.join("bin/python").display().to_string();
    let complete = directory.join("complete");
    let wanted = packages.join("\n");
    if std::fs::read_to_string(&complete).ok().is_none_or(|installed| installed != wanted) {
        run::command("python3", &["-m", "venv", "--clear", &directory.display().to_string()], &[])?;
        let install = ["-m", "pip", "install", "--quiet", "--disable-pip-version-check"];
        run::command(&python, &[&install, packages].concat(), &[])?;
        std::fs::write(&complete, wanted)
            .map_err(|error| Failed(format!("cannot write {}: {error}", complete.display())))?;
    }
    Ok(python)
}

#[cfg(test)]
mod tests {
    #[test]
    fn devtools_is_built_unless_the_chosen_files_do_not_use_it() {
        for (line, expected) in [
            ("-m pytest tests/e2e/test_rest.py::test_a tests/e2e/protocols/test_mqtt.py", false),
            ("-m pytest tests/e2e/test_rest.py tests/e2e/test_package.py", true),
            ("-m pytest tests/e2e/operations/test_wheel.py", true),
            ("-m pytest -k rest", true),
            ("-m pytest tests/e2e", true),
            ("-m pytest --ignore tests/e2e/test_rest.py", true),
            ("tests/e2e/run.py soak --minutes 0", false),
            ("tests/e2e/run.py outage", true),
            ("tests/e2e/run.py wheel_run", true),
        ] {
            assert_eq!(super::needs_devtools("..".as_ref(), &Vec::from_iter(line.split(' '))), expected, "{line}");
        }
    }
}
