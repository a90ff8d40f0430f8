//! `hulse completion`: shell completion. The scripts call this binary for the candidates, so they know every command of
//! `hulse admin`.

use clap::{CommandFactory, ValueEnum};

/// Print a shell script that completes commands and options: `source <(hulse completion bash)`
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[arg(value_enum)]
    shell: Shell,
    /// The words on the command line so far, starting with the program name
    #[arg(last = true, hide = true)]
    words: Vec<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Shell {
    Bash,
    Zsh,
    Fish,
    /// Not a shell: prints the completion candidates, which the scripts request
    #[value(hide = true)]
    Words,
}

const BASH: &str = r#"_hulse() {
    local next
    next=$(hulse completion words -- "${COMP_WORDS[@]:0:COMP_CWORD}" 2>/dev/null)
    COMPREPLY=($(compgen -W "$next" -- "${COMP_WORDS[COMP_CWORD]}"))
}
complete -o default -F _hulse hulse pulsar-admin pulsar-client pulsar-perf"#;

const ZSH: &str = r#"#compdef hulse pulsar-admin pulsar-client pulsar-perf
_hulse() {
    local -a next
    next=(${(f)"$(hulse completion words -- ${words[1,CURRENT-1]} 2>/dev/null)"})
    compadd -a next || _files
}
compdef _hulse hulse pulsar-admin pulsar-client pulsar-perf"#;

const FISH: &str = r#"for program in hulse pulsar-admin pulsar-client pulsar-perf
    complete -c $program -a '(hulse completion words -- (commandline -opc) 2>/dev/null)'
end"#;

/// Returns the completion script or the candidates to print. `T` is the parser of the whole command line.
pub(crate) fn text<T: CommandFactory>(args: Args) -> String {
    match args.shell {
        Shell::Bash => BASH.to_owned(),
        Shell::Zsh => ZSH.to_owned(),
        Shell::Fish => FISH.to_owned(),
        Shell::Words => candidates(T::command(), &args.words).join("\n"),
    }
}

fn candidates(mut command: clap::Command, words: &[String]) -> Vec<String> {
    let words = cli_tools::expand_program_name(words.iter().map(Into::into));
    let words: Vec<String> = words.into_iter().skip(1).filter_map(|word| word.into_string().ok()).collect();
    command.build();
    for (at, word) in words.iter().enumerate() {
        if word == "admin" {
            return admin_cli::next_words(&words[at + 1..]);
        }
        if let Some(inner) = command.find_subcommand(word) {
            command = inner.clone();
        }
    }
    let commands =
        command.get_subcommands().filter(|inner| !inner.is_hide_set()).map(|inner| inner.get_name().to_owned());
    let options = command.get_arguments().filter(|option| !option.is_hide_set()).filter_map(|option| option.get_long());
    commands.chain(options.map(|name| format!("--{name}"))).collect()
}
