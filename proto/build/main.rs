//! Chooses the folder of the generated code, which the library includes from `GENERATED`.
//!
//! The messages are committed in `generated`, because the generator and its dependencies take
//! longer to build than the messages themselves. The clients and servers are twice as long and few
//! programs need them, so the feature `grpc` runs the generator instead.

#[cfg(feature = "grpc")]
mod generator;

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=build");
    #[cfg(feature = "grpc")]
    println!(
        "cargo:rustc-env=GENERATED={}",
        generator::generate()?.display()
    );
    // Relative to `src`, so that the checkout can be moved.
    #[cfg(not(feature = "grpc"))]
    println!("cargo:rustc-env=GENERATED=../generated");
    Ok(())
}
