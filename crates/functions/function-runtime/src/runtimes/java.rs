//! Java functions and connectors, which Pulsar's own runtime executes.
//!
//! The launcher in the directory `java` connects that runtime to the control protocol. It is compiled on first use,
//! against the jars that the worker has.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::SystemTime;

use function_model::Kind;
use function_model::proto::FunctionDetails;
use runtime::random;
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::sync::Mutex;

use super::java_jars::default_java_jars;
use super::{CheckError, Launch, Layout, Protocol, find_program, flags, run_tool};
use crate::sandbox::Limits;
use crate::{Settings, archive, blocking};

macro_rules! sources {
    ($($name:literal),*) => { [$(($name, include_str!(concat!("../../java/", $name)))),*] };
}

const LAUNCHER: [(&str, &str); 11] = sources!(
    "ApiLoader.java",
    "ConfigFields.java",
    "ConnectorTypes.java",
    "Control.java",
    "EffectivelyOnce.java",
    "FunctionClient.java",
    "Launcher.java",
    "Redacting.java",
    "Reporter.java",
    "StateProvider.java",
    "log4j2.properties"
);

/// Otherwise the Byte Buddy of Pulsar 4.0 refuses to read classes that are compiled for Java 23 or newer.
const NEWER_CLASSES: &str = "-Dnet.bytebuddy.experimental=true";

const OPTIONS: [&str; 13] = [
    NEWER_CLASSES,
    // The rest of the instance's memory is for direct buffers, classes, compiled code and stacks.
    "-XX:MaxRAMPercentage=50",
    "-XX:+ExitOnOutOfMemoryError",
    "-XX:-UsePerfData",
    "-XX:+DisableAttachMechanism",
    "-Dio.netty.tryReflectionSetAccessible=true",
    "-Dorg.apache.pulsar.shade.io.netty.tryReflectionSetAccessible=true",
    "-Dlog4j2.disableJmx=true",
    "-Dlog4j.shutdownHookEnabled=false",
    "--add-opens=java.base/java.nio=ALL-UNNAMED",
    "--add-opens=java.base/java.util.zip=ALL-UNNAMED",
    "--add-opens=java.base/jdk.internal.misc=ALL-UNNAMED",
    "--add-opens=java.base/sun.net=ALL-UNNAMED",
];

/// The JVM and Pulsar's jars on this worker.
struct Installation {
    java: PathBuf,
    jars: PathBuf,
    jar_names: Vec<String>,
}

pub(super) async fn check(settings: &Settings, details: &FunctionDetails, package: &Path) -> Result<(), CheckError> {
    let installation = Installation::find(settings).await?;
    check_class(package, &user_class(details)).await?;
    installation.launcher(settings).await.map(drop)
}

pub(super) async fn check_class(package: &Path, class: &str) -> Result<(), CheckError> {
    let package = package.to_owned();
    let names = blocking(move || archive::names_in_file(&package)).await?;
    let file = class.replace('.', "/") + ".class";
    // The class may be in a jar inside a NAR, or be one of Pulsar's. If it is not, the status says so.
    let may_be_elsewhere = class.starts_with("org.apache.pulsar.functions.api.utils.")
        || names.iter().any(|name| name.starts_with("META-INF/bundled-dependencies/"));
    if !may_be_elsewhere && !names.contains(&file) {
        return Err(CheckError(format!("Function class {class} must be in class path: the package has no {file}")));
    }
    Ok(())
}

/// See [`crate::Supervisor::config_fields`].
pub(crate) async fn config_fields(settings: &Settings, archive: &Path, class: &str) -> Result<Value, CheckError> {
    type Known = BTreeMap<(PathBuf, String), (SystemTime, Result<Value, String>)>;
    // The lock also keeps callers from starting more than one JVM, and a remembered failure from starting one each.
    static KNOWN: Mutex<Known> = Mutex::const_new(BTreeMap::new());
    let (key, modified) = ((archive.to_owned(), class.to_owned()), archive.metadata()?.modified()?);
    let mut known = KNOWN.lock().await;
    if let Some((_, fields)) = known.get(&key).filter(|(read, _)| *read == modified) {
        return fields.clone().map_err(CheckError);
    }
    let installation = Installation::find(settings).await?;
    let class_path = installation.class_path(&installation.launcher(settings).await?);
    let directory = settings.directory.join("config-fields");
    let for_removal = directory.clone();
    blocking(move || drop(fs::remove_dir_all(for_removal))).await;
    let mut command = Command::new(&installation.java);
    command.args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", NEWER_CLASSES]);
    command.args(["-cp", &class_path, "hulse.function.ConfigFields"]);
    let output = run_tool(command.arg(archive).arg(class).arg(&directory).stdin(Stdio::null())).await?;
    let written = blocking(move || (fs::read(directory.join("fields.json")), fs::remove_dir_all(directory)).0).await;
    let fields = written.ok().and_then(|text| serde_json::from_slice::<Value>(&text).ok()).ok_or_else(|| {
        let cause = String::from_utf8_lossy(&output.stderr);
        format!("cannot read the class {class} of the connector: {}", cause.lines().next().unwrap_or_default())
    });
    known.insert(key, (modified, fields.clone()));
    fields.map_err(CheckError)
}

pub(super) async fn launch(
    settings: &Settings,
    details: &FunctionDetails,
    layout: &Layout,
) -> Result<Launch, CheckError> {
    let installation = Installation::find(settings).await?;
    let launcher = installation.launcher(settings).await?;
    // Pulsar's runtime unpacks a NAR itself, and older versions did not check its names.
    for package in [layout.package()].into_iter().chain(details.has_transform().then(|| layout.transform())) {
        blocking(move || archive::names_in_file(&package)).await?;
    }
    let (home, memory_bytes) = (layout.writable(), Limits::of(details).memory_bytes);
    let own = [
        format!("-XX:MaxRAM={memory_bytes}"),
        format!("-XX:MaxDirectMemorySize={}", memory_bytes / 4),
        format!("-Djava.io.tmpdir={}", home.display()),
        format!("-Duser.home={}", home.display()),
        format!("-Dlog4j.configurationFile={}", launcher.join("log4j2.properties").display()),
    ];
    let additions =
        [("details", json!(details.with_secrets_in_configs())), ("secretTexts", json!(details.secret_texts()))];
    let main = ["-cp".to_owned(), installation.class_path(&launcher), "hulse.function.Launcher".to_owned()];
    let mut readable = installation.jvm_files();
    readable.extend([launcher, installation.jars]);
    Ok(Launch {
        program: installation.java,
        arguments: OPTIONS.map(str::to_owned).into_iter().chain(own).chain(flags(details)).chain(main).collect(),
        environment: Vec::new(),
        readable,
        protocol: Protocol::Control {
            additions: additions.into_iter().map(|(name, value)| (name.to_owned(), value)).collect(),
        },
    })
}

/// The class that the user wrote. For a window function, the details name Pulsar's executor instead.
fn user_class(details: &FunctionDetails) -> String {
    if details.kind() != Kind::Function {
        return function_model::ConnectorConfig::from_details(details).class_name.unwrap_or_default();
    }
    let user_config: Value = serde_json::from_str(&details.user_config).unwrap_or_default();
    let of_window = user_config[function_model::WINDOW_CONFIG_KEY]["actualWindowFunctionClassName"].as_str();
    of_window.unwrap_or(&details.class_name).to_owned()
}

impl Installation {
    async fn find(settings: &Settings) -> Result<Self, CheckError> {
        let (java, jars) = (settings.java.clone(), settings.java_jars.clone().unwrap_or_else(default_java_jars));
        blocking(move || {
            let in_home = || find_program(&Path::new(&std::env::var_os("JAVA_HOME")?).join("bin/java"));
            let java = java.map_or_else(|| in_home().or_else(|| find_program(Path::new("java"))), |java| find_program(&java));
            let java = java.and_then(|java| java.canonicalize().ok()).ok_or_else(|| {
                CheckError(
                    "Java functions need a JVM, and the worker has none; install JDK 17 or newer, or name its java \
                     program with functionJava"
                        .to_owned(),
                )
            })?;
            let with_runtime = |jars: PathBuf| {
                let entries = fs::read_dir(&jars).ok()?.flatten();
                let mut jar_names: Vec<String> = entries.map(|entry| entry.file_name().display().to_string()).collect();
                jar_names.sort();
                let is_runtime = |name: &String| name.contains("pulsar-functions-runtime-") && name.ends_with(".jar");
                jar_names.iter().any(is_runtime).then(|| Installation { java: java.clone(), jars, jar_names })
            };
            with_runtime(jars.join("lib")).or_else(|| with_runtime(jars.clone())).ok_or_else(|| {
                CheckError(format!(
                    "Java functions need Pulsar's runtime jars, which are not in {}; run `hulse install-java-runtime` on \
                     the worker, or name a Pulsar 4.0 distribution with functionJavaRuntimeDirectory",
                    jars.display()
                ))
            })
        })
        .await
    }

    fn class_path(&self, launcher: &Path) -> String {
        format!("{}:{}/*", launcher.display(), self.jars.display())
    }

    /// The JVM's directory, and the configuration that Linux distributions move out of it.
    fn jvm_files(&self) -> Vec<PathBuf> {
        let in_etc = fs::read_dir("/etc").into_iter().flatten().flatten();
        let in_etc = in_etc.filter(|entry| entry.file_name().to_string_lossy().starts_with("java"));
        in_etc.map(|entry| entry.path()).chain(self.java.ancestors().nth(2).map(Path::to_owned)).collect()
    }

    /// Returns the directory of the compiled launcher.
    async fn launcher(&self, settings: &Settings) -> Result<PathBuf, CheckError> {
        static COMPILING: Mutex<()> = Mutex::const_new(());
        let inputs = LAUNCHER.iter().map(|(_, source)| *source).chain(self.jar_names.iter().map(String::as_str));
        let checksum =
            inputs.chain(self.java.to_str()).fold(0, |sum, input| crc32c::crc32c_append(sum, input.as_bytes()));
        let directory = settings.directory.join(format!("launcher/{checksum:08x}"));
        let _turn = COMPILING.lock().await;
        if directory.exists() {
            return Ok(directory);
        }
        let unfinished = directory.with_extension(random::uuid().simple().to_string());
        let compiled = self.compile(&unfinished).await;
        blocking(move || {
            // Another worker with the same directory may have been first.
            let moved = compiled.and_then(|()| {
                // The directory is trusted by its name, so its files must survive a power failure.
                sync_tree(&unfinished)?;
                Ok(fs::rename(&unfinished, &directory)?)
            });
            let _ = fs::remove_dir_all(unfinished);
            if directory.exists() { Ok(directory) } else { moved.map(|()| directory) }
        })
        .await
    }

    async fn compile(&self, directory: &Path) -> Result<(), CheckError> {
        let sources = directory.to_owned();
        blocking(move || {
            fs::create_dir_all(&sources)?;
            LAUNCHER.iter().try_for_each(|(name, source)| fs::write(sources.join(name), source))
        })
        .await?;
        // The compiler's module is also in many installations that have no `javac`. It does not expand `*`.
        let class_path: Vec<String> =
            self.jar_names.iter().map(|name| self.jars.join(name).display().to_string()).collect();
        let class_path: Vec<String> = class_path.into_iter().filter(|path| path.ends_with(".jar")).collect();
        let mut command = Command::new(&self.java);
        command.args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-m", "jdk.compiler/com.sun.tools.javac.Main"]);
        command.args(["-proc:none", "-nowarn", "-encoding", "UTF-8", "-d", ".", "-cp", &class_path.join(":")]);
        command.args(LAUNCHER.iter().map(|(name, _)| name).filter(|name| name.ends_with(".java")));
        let failure = match run_tool(command.current_dir(directory).stdin(Stdio::null())).await {
            Ok(output) if output.status.success() => return Ok(()),
            Ok(output) => String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned(),
            Err(error) => error.to_string(),
        };
        Err(CheckError(crate::status::shortened(format!(
            "cannot compile the launcher of Java functions with {} and the jars in {}; it needs JDK 17 or newer and the \
             jars of Pulsar 4.0: {failure}",
            self.java.display(),
            self.jars.display()
        ))))
    }
}

/// Makes a file durable, or a directory with everything below it.
fn sync_tree(path: &Path) -> std::io::Result<()> {
    if path.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| sync_tree(&entry?.path()))?;
    }
    fs::File::open(path)?.sync_all()
}
