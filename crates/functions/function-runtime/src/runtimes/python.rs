//! Python functions, which the runner in the directory `python` executes.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use function_model::proto::FunctionDetails;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::process::Command;

use super::wheels::{self, Tags};
use super::{CheckError, Launch, Layout, Protocol, find_program, flags, run_tool};
use crate::archive::{self, MAX_UNPACKED_BYTES};
use crate::{PythonIndexes, Settings, blocking};

macro_rules! sources {
    ($($name:literal),*) => { [$(($name, include_str!(concat!("../../python/hulse_function/", $name)))),*] };
}

const RUNNER: [(&str, &str); 12] = sources!(
    "__init__.py",
    "__main__.py",
    "codecs.py",
    "context.py",
    "control.py",
    "crashes.py",
    "instance.py",
    "loading.py",
    "outputs.py",
    "packages.py",
    "size_limits.py",
    "stats.py"
);
const INSPECT: &str = include_str!("../../python/inspect_interpreter.py");
const REQUIREMENTS: &str = "requirements.txt";

/// What `inspect_interpreter.py` prints.
#[derive(Deserialize)]
struct Interpreter {
    executable: PathBuf,
    /// The directories of its installation and its virtual environment.
    prefixes: Vec<PathBuf>,
    module_path: Vec<String>,
    tags: Tags,
    problem: Option<String>,
}

pub(super) async fn check(settings: &Settings, package: &Path, file_name: &str) -> Result<(), CheckError> {
    if file_name.ends_with(".py") {
        return inspect(settings, Some((package, file_name))).await.map(drop);
    }
    if !is_archive(Path::new(file_name)) {
        return Err(CheckError(format!("a Python function must be a .py, .whl or .zip file, not {file_name}")));
    }
    let package = package.to_owned();
    let names = blocking(move || archive::names_in_file(&package)).await?;
    let uses_pip = settings.python_indexes.is_some() && file_name.ends_with(".zip") && requirements(&names).is_some();
    let source = names.iter().find(|name| is_dependency(Path::new(name)) && name.ends_with(".tar.gz"));
    if let Some(source) = source.filter(|_| !uses_pip) {
        return Err(CheckError(format!(
            "the dependency {source:?} would have to be built; pack wheels instead, which `pip wheel -w deps` makes"
        )));
    }
    let tags = inspect(settings, None).await?.tags;
    let problem = blocking(move || wheels::select(packed_wheels(&names), &tags).problem).await;
    problem.filter(|_| !uses_pip).map_or(Ok(()), |problem| Err(CheckError(problem)))
}

pub(super) async fn launch(
    settings: &Settings,
    details: &FunctionDetails,
    layout: &Layout,
) -> Result<Launch, CheckError> {
    let interpreter = inspect(settings, None).await?;
    let (runner, for_files) = (layout.root.join("runner"), layout.clone());
    let (tags, indexes) = (interpreter.tags, settings.python_indexes.clone());
    let packages = blocking(move || install(&for_files, &tags, indexes.as_ref())).await?;
    let module_path = [vec![runner.display().to_string()], interpreter.module_path.clone()].concat();
    Ok(Launch {
        arguments: flags(details).chain(["-u", "-m", "hulse_function"].map(str::to_owned)).collect(),
        environment: vec![("PYTHONPATH".to_owned(), module_path.join(":"))],
        readable: interpreter.module_path.into_iter().map(PathBuf::from).chain(interpreter.prefixes).collect(),
        program: interpreter.executable,
        protocol: Protocol::Control { additions: [("packages".to_owned(), packages)].into_iter().collect() },
    })
}

/// Asks the interpreter where its files are, and has it parse a source file, given by its path and its name.
async fn inspect(settings: &Settings, source: Option<(&Path, &str)>) -> Result<Interpreter, CheckError> {
    let unusable = |reason: &str| {
        CheckError(format!(
            "Python functions need an interpreter, and {} {reason}; install Python 3.9 or newer on the worker, or name \
             it with functionPython",
            settings.python.display()
        ))
    };
    let mut command = Command::new(find_program(&settings.python).ok_or_else(|| unusable("was not found"))?);
    command.args(["-c", INSPECT]).stdin(Stdio::null());
    if let Some((path, name)) = source {
        command.arg(name).stdin(File::open(path)?);
    }
    let output = run_tool(&mut command).await.map_err(|error| unusable(&format!("does not run: {error}")))?;
    let failed =
        |_| unusable(&format!("failed ({}): {}", output.status, String::from_utf8_lossy(&output.stderr).trim()));
    let last_line = output.stdout.trim_ascii_end().rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
    match serde_json::from_slice(last_line).map_err(failed)? {
        Interpreter { problem: Some(problem), .. } => Err(CheckError(problem)),
        interpreter => Ok(interpreter),
    }
}

/// Writes the runner and unpacks the package, of which no code runs. Returns what `packages.py` needs to finish the
/// installation inside the sandbox.
fn install(layout: &Layout, tags: &Tags, indexes: Option<&PythonIndexes>) -> Result<Value, CheckError> {
    let runner = layout.root.join("runner/hulse_function");
    fs::create_dir_all(&runner)?;
    RUNNER.iter().try_for_each(|(name, source)| fs::write(runner.join(name), source))?;
    let text = |path: &Path| path.display().to_string();
    let (package, code, dependencies) = (layout.package(), layout.root.join("code"), layout.root.join("dependencies"));
    if !is_archive(&package) {
        return Ok(
            json!({"code": [text(&layout.root.join("package"))], "dependencies": text(&dependencies), "pip": null}),
        );
    }
    let (names, mut budget) = (archive::names_in_file(&package)?, MAX_UNPACKED_BYTES);
    let is_wheel = package.extension().is_some_and(|extension| extension == "whl");
    archive::unpack(&package, &code, &mut budget, if is_wheel { wheels::destination } else { str::to_owned })?;
    for wheel in wheels::select(packed_wheels(&names), tags).wheels {
        archive::unpack(&code.join(wheel), &dependencies, &mut budget, wheels::destination)?;
    }
    // Pulsar's layout is `NAME/src`, `NAME/deps` and `NAME/requirements.txt`.
    let mut path = Vec::new();
    for name in names.iter().filter(|_| !is_wheel) {
        let parts: Vec<&str> = name.split('/').collect();
        let sources = match parts[..] {
            ["src", _, ..] => text(&code.join("src")),
            [top, "src", _, ..] => text(&code.join(top).join("src")),
            _ => continue,
        };
        if !path.contains(&sources) {
            path.push(sources);
        }
    }
    path.push(text(&code));
    let listed = requirements(&names).filter(|_| !is_wheel).map(|name| code.join(name));
    let wanted = match listed.as_deref().and_then(Path::parent) {
        Some(directory) => {
            let links = ["--find-links", "deps"].into_iter().filter(|_| directory.join("deps").is_dir());
            Some((directory, links.chain(["--requirement", REQUIREMENTS]).map(str::to_owned).collect()))
        }
        None => is_wheel.then(|| (&*code, vec![text(&package)])),
    };
    let pip = indexes.zip(wanted).map(|(indexes, (directory, arguments))| {
        json!({"directory": text(directory), "arguments": arguments, "index": indexes.main, "extraIndex": indexes.extra})
    });
    let skips_requirements = listed.is_some() && indexes.is_none();
    Ok(json!({"code": path, "dependencies": text(&dependencies), "pip": pip, "skipsRequirements": skips_requirements}))
}

fn packed_wheels(names: &[String]) -> impl Iterator<Item = &str> {
    // The archives of macOS have a file `._NAME` with the attributes of each file.
    let is_wheel = |name: &&str| name.ends_with(".whl") && !name.contains("/._") && is_dependency(Path::new(name));
    names.iter().map(String::as_str).filter(is_wheel)
}

/// Finds `requirements.txt` at the top, or beside `NAME/src`.
fn requirements(names: &[String]) -> Option<&String> {
    let has_sources =
        |top: &str| names.iter().any(|name| name.strip_prefix(top).is_some_and(|rest| rest.starts_with("/src/")));
    let candidates =
        names.iter().filter(|name| name.split_once('/').map_or(name.as_str(), |(_, rest)| rest) == REQUIREMENTS);
    // The search for sources is repeated for each, so their number is limited.
    candidates.take(16).find(|name| name.split_once('/').is_none_or(|(top, _)| has_sources(top)))
}

fn is_archive(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "zip" || extension == "whl")
}

fn is_dependency(entry: &Path) -> bool {
    entry.components().count() <= 3 && entry.parent().is_some_and(|parent| parent.ends_with("deps"))
}
