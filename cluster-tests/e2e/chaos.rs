//! Injects random faults under load: `e2e chaos --seed 7 --duration 1h --rate 12`.

use std::{process::ExitCode, time::Duration};

use warren_cluster_tests::chaos::{self, LossyUplink, Options};
use warren_testkit::{
    faults::netns::{Bbr, LinkProfile},
    load::seed_from_env,
};

#[derive(Debug, clap::Args)]
pub(crate) struct ChaosArgs {
    /// The same seed draws the same faults [default: SEED of the environment, or the time]
    #[arg(long)]
    seed: Option<u64>,
    /// How long faults are begun, such as 90s, 10m, 1h
    #[arg(long, default_value = "10m", value_parser = parse_duration)]
    duration: Duration,
    /// Number of agents in the group
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(2..=3))]
    agents: u8,
    /// Faults a minute
    #[arg(long, default_value_t = 12.0)]
    rate: f64,
    /// No fault lasts longer
    #[arg(long, default_value = "70s", value_parser = parse_duration)]
    hold: Duration,
    /// Send the tunnels over an emulated link that loses this percentage of packets, and add bulk
    /// traffic
    #[arg(long, value_name = "PERCENT")]
    loss: Option<f64>,
    /// Make BBR unavailable on that link
    #[arg(long, requires = "loss")]
    no_bbr: bool,
}

pub(crate) fn run_command(args: &ChaosArgs) -> ExitCode {
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap_or_default();
    let seed = args.seed.unwrap_or_else(|| seed_from_env(now.as_secs()));
    let mut options = Options {
        members: args.agents.into(),
        faults_per_minute: args.rate,
        max_fault_duration: args.hold,
        ..Options::new(seed, args.duration)
    };
    if let Some(loss_percent) = args.loss {
        let rtt = Duration::from_millis(20);
        let link = LinkProfile {
            megabits: 100.0,
            rtt,
            loss_percent,
            queue: rtt,
        };
        let bbr = if args.no_bbr {
            Bbr::Unavailable
        } else {
            Bbr::Available
        };
        options.uplink = Some(LossyUplink { link, bbr });
        // Enough to fill a congestion window, so that bulk connections are in use when faults
        // strike.
        options.load.bulk_sessions = 3;
        options.load.bulk_rate = 256 << 10;
    }
    let report = chaos::run(&options, |line| println!("{line}"));
    println!("{report}");
    println!("{}", report.to_json());
    // A panic makes the site keep its logs.
    assert!(
        report.violations().is_empty(),
        "seed {seed}: logs in {}",
        report.log_dir().display()
    );
    ExitCode::SUCCESS
}

pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let invalid = || format!("invalid duration `{text}`: expected a value such as 90s, 10m or 1h");
    let unit = text.chars().last().ok_or_else(invalid)?;
    let seconds = match unit {
        's' => 1,
        'm' => 60,
        'h' => 3_600,
        _ => return Err(invalid()),
    };
    let number: u64 = text[..text.len() - 1].parse().map_err(|_| invalid())?;
    Ok(Duration::from_secs(number * seconds))
}
