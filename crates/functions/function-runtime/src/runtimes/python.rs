//! Python functions, which the runner in the directory `python` executes.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use function_model::proto::FunctionDetails;
use serde::Deserialize;
use tokio::process::Command;

use super::{CheckError, Launch, Layout, Protocol, find_program, flags, run_tool};
use crate::archive::{self, MAX_UNPACKED_BYTES};
use crate::{Settings, blocking};

macro_rules! sources {
    ($($name:literal),*) => { [$(($name, include_str!(concat!("../../python/hulse_function/", $name)))),*] };
}

const RUNNER: [(&str, &str); 9] = sources!(
    "__init__.py",
    "__main__.py",
    "codecs.py",
    "context.py",
    "control.py",
    "instance.py",
    "loading.py",
    "outputs.py",
    "stats.py"
);
const INSPECT: &str = include_str!("../../python/inspect_interpreter.py");

/// What `inspect_interpreter.py` prints.
#[derive(Deserialize)]
struct Interpreter {
    executable: PathBuf,
    /// The directories of its installation and its virtual environment.
    prefixes: Vec<PathBuf>,
    module_path: Vec<String>,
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
    if let Some(source) = names.iter().find(|name| is_dependency(Path::new(name)) && name.ends_with(".tar.gz")) {
        return Err(CheckError(format!(
            "the dependency {source:?} would have to be built; pack wheels instead, which `pip wheel -w deps` makes"
        )));
    }
    inspect(settings, None).await.map(drop)
}

pub(super) async fn launch(
    settings: &Settings,
    details: &FunctionDetails,
    layout: &Layout,
) -> Result<Launch, CheckError> {
    let interpreter = inspect(settings, None).await?;
    let (runner, for_files) = (layout.root.join("runner"), layout.clone());
    let code_path = blocking(move || install(&for_files)).await?;
    let code_path: Vec<String> = code_path.iter().map(|path| path.display().to_string()).collect();
    let module_path = [vec![runner.display().to_string()], interpreter.module_path.clone()].concat();
    Ok(Launch {
        arguments: flags(details).chain(["-u", "-m", "hulse_function"].map(str::to_owned)).collect(),
        environment: vec![("PYTHONPATH".to_owned(), module_path.join(":"))],
        readable: interpreter.module_path.into_iter().map(PathBuf::from).chain(interpreter.prefixes).collect(),
        program: interpreter.executable,
        protocol: Protocol::Control { additions: [("codePath".to_owned(), code_path.into())].into_iter().collect() },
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

/// Writes the runner, unpacks the package, and returns the directories with the function's modules.
fn install(layout: &Layout) -> Result<Vec<PathBuf>, CheckError> {
    let runner = layout.root.join("runner/hulse_function");
    fs::create_dir_all(&runner)?;
    RUNNER.iter().try_for_each(|(name, source)| fs::write(runner.join(name), source))?;
    let package = layout.package();
    if !is_archive(&package) {
        return Ok(vec![layout.root.join("package")]);
    }
    let (code, dependencies) = (layout.root.join("code"), layout.root.join("dependencies"));
    let mut budget = MAX_UNPACKED_BYTES;
    archive::unpack(&package, &code, &mut budget)?;
    // Pulsar's layout is `NAME/src` and `NAME/deps`. A wheel is installed by unpacking it.
    let mut path = Vec::new();
    for name in archive::names_in_file(&package)? {
        if is_dependency(Path::new(&name)) && name.ends_with(".whl") {
            archive::unpack(&code.join(&name), &dependencies, &mut budget)?;
        }
        let parts: Vec<&str> = name.split('/').collect();
        let sources = match parts[..] {
            ["src", _, ..] => code.join("src"),
            [top, "src", _, ..] => code.join(top).join("src"),
            _ => continue,
        };
        if package.extension().is_some_and(|extension| extension == "zip") && !path.contains(&sources) {
            path.push(sources);
        }
    }
    path.extend([code, dependencies]);
    Ok(path)
}

fn is_archive(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "zip" || extension == "whl")
}

fn is_dependency(entry: &Path) -> bool {
    entry.components().count() <= 3 && entry.parent().is_some_and(|parent| parent.ends_with("deps"))
}
