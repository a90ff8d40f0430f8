//! `hulse install-java-runtime`: fetches the jars that Java functions run on.

use std::path::PathBuf;

use function_runtime::{JavaInstallation, MAVEN_CENTRAL, default_java_jars, install_java_jars};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Where to put the jars; set functionJavaRuntimeDirectory to the same [default: below ~/.local/share/hulse, where
    /// a worker of the same user finds them]
    #[arg(long, value_name = "DIRECTORY")]
    directory: Option<PathBuf>,
    /// The Maven repository: a URL, or a directory such as ~/.m2/repository. Every jar is verified by its checksum
    #[arg(long, value_name = "URL", default_value = MAVEN_CENTRAL)]
    repository: String,
}

pub(crate) fn run(args: Args) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let directory = args.directory.unwrap_or_else(default_java_jars);
    let show = |done: JavaInstallation| {
        if done.jars.is_multiple_of(20) {
            cli_tools::print_error(&format!("{} of {} jars", done.jars, done.total_jars));
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let done = runtime.block_on(install_java_jars(&args.repository, &directory, show))?;
    let (jars, megabytes) = (done.jars, done.fetched_bytes / 1_000_000);
    cli_tools::print_line(&format!("{jars} verified jars are in {} ({megabytes} MB fetched)", directory.display()));
    Ok(())
}
