//! Prints the script with which a shell completes commands and options.

use std::io::{self, Write};

use clap::{Arg, Command, CommandFactory, ValueHint, value_parser};
use clap_complete::Shell;

use crate::args::Args;
use crate::failure::Failure;

pub(crate) fn print(shell: Shell) -> Result<(), Failure> {
    // `generate` panics if it can't write, as when a pipe is closed.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut with_hints(Args::command()), "tikv", &mut script);
    let mut out = io::stdout();
    out.write_all(&script)?;
    Ok(out.flush()?)
}

fn with_hints(command: Command) -> Command {
    command.mut_args(with_hint).mut_subcommands(with_hints)
}

fn with_hint(argument: Arg) -> Arg {
    if argument.get_id() == "shell" {
        // The real parser also accepts paths, so it lists no values.
        argument.value_parser(value_parser!(Shell))
    } else if argument.get_action().takes_values()
        && argument.get_value_hint() == ValueHint::Unknown
    {
        // Without a hint, shells offer the names of files.
        argument.value_hint(ValueHint::Other)
    } else {
        argument
    }
}
