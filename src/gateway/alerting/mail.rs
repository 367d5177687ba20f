//! Hands a message to a mail server, for all addresses in one go. One that the server refuses does not keep it
//! from the others.

use std::{fmt::Display, fs, path::Path, time::Duration};

use lettre::{
    Address,
    message::{Mailbox, Message as Letter, header},
    transport::smtp::{
        authentication::{Credentials, Mechanism},
        client::{AsyncSmtpConnection, Certificate, CertificateStore, TlsParameters},
        commands::{Data, Mail as From, Rcpt},
        extension::ClientId,
    },
};
use warren_gateway_config::config::notify::{Mail, MailAddress, MailServer, MailTls};

use crate::{
    outbox::{Message, Outcome},
    text,
};

const CONNECT_WITHIN: Duration = Duration::from_secs(10);

/// Sends it to the addresses in `left`, or to all if that is empty.
pub(crate) async fn send(
    mail: &Mail,
    ca: Option<&Path>,
    message: &Message,
    source: &str,
    left: &[String],
) -> Outcome {
    let to: Vec<&MailAddress> =
        mail.to.iter().filter(|to| left.is_empty() || left.contains(&text_of(to))).collect();
    let place = format!("{}:{}", mail.server.host, mail.server.port);
    let all = || to.iter().map(|to| text_of(to)).collect();
    let failed = |why: String| Outcome::Failed { why, left: all(), wait: None };
    let letter = match letter(mail, message, source) {
        Ok(letter) => letter,
        Err(why) => return failed(why),
    };
    let mut connection = match connect(mail, ca).await {
        Ok(connection) => connection,
        Err(why) => return failed(format!("failed to connect to mail server {place}: {why}")),
    };
    let outcome = hand_over(&mut connection, mail, &to, &letter).await;
    // The server has taken it, or not; how the connection ends changes nothing.
    drop(connection.quit().await);
    outcome.unwrap_or_else(|why| failed(format!("failed to send email through {place}: {why}")))
}

async fn hand_over(
    connection: &mut AsyncSmtpConnection,
    mail: &Mail,
    to: &[&MailAddress],
    letter: &[u8],
) -> Result<Outcome, String> {
    let from = address(&mail.from)?;
    connection.command(From::new(Some(from), Vec::new())).await.map_err(told)?;
    let (mut taken, mut refused, mut later) = (0, Vec::new(), Vec::new());
    for to in to {
        match connection.command(Rcpt::new(address(to)?, Vec::new())).await {
            Ok(_) => taken += 1,
            Err(error) if error.is_permanent() => {
                refused.push(format!("recipient {} was rejected: {}", to.as_str(), told(error)))
            }
            Err(error) if error.is_transient() => later.push((text_of(to), told(error))),
            Err(error) => return Err(told(error)),
        }
    }
    if taken > 0 {
        connection.command(Data).await.map_err(told)?;
        connection.message(letter).await.map_err(told)?;
    }
    let refused = (!refused.is_empty()).then(|| refused.join("; "));
    if later.is_empty() {
        return Ok(match refused {
            Some(why) if taken == 0 => Outcome::Refused { why },
            refused => Outcome::Taken { refused },
        });
    }
    let why = later.iter().map(|(to, why)| format!("delivery to {to} was deferred: {why}")).chain(refused);
    let why = why.collect::<Vec<_>>().join("; ");
    Ok(Outcome::Failed { why, left: later.into_iter().map(|(to, _)| to).collect(), wait: None })
}

async fn connect(mail: &Mail, ca: Option<&Path>) -> Result<AsyncSmtpConnection, String> {
    let MailServer { host, port, user, tls } = &mail.server;
    let hello = ClientId::Domain(domain(&mail.from).to_owned());
    let parameters = || parameters(host, ca);
    let from_the_start = if *tls == MailTls::On { Some(parameters()?) } else { None };
    let connect = AsyncSmtpConnection::connect_tokio1(
        (host.as_str(), *port),
        Some(CONNECT_WITHIN),
        &hello,
        from_the_start,
        None,
    );
    let mut connection = connect.await.map_err(told)?;
    if *tls == MailTls::StartTls {
        connection.starttls(parameters()?, &hello).await.map_err(told)?;
    }
    if let (Some(user), Some(file)) = (user, &mail.password_file) {
        // Read for each message, so that a replaced password counts from the next one.
        let password = read(file)?.trim_end_matches(['\r', '\n']).to_owned();
        let credentials = Credentials::new(user.clone(), password);
        connection.auth(&[Mechanism::Plain, Mechanism::Login], &credentials).await.map_err(told)?;
    }
    Ok(connection)
}

fn parameters(host: &str, ca: Option<&Path>) -> Result<TlsParameters, String> {
    let mut parameters = TlsParameters::builder(host.to_owned());
    if let Some(file) = ca {
        let root = Certificate::from_pem(read(file)?.as_bytes()).map_err(told)?;
        parameters = parameters.certificate_store(CertificateStore::None).add_root_certificate(root);
    }
    parameters.build().map_err(told)
}

/// The same for each try, its id included: mail programs show a repeat only once.
fn letter(mail: &Mail, message: &Message, source: &str) -> Result<Vec<u8>, String> {
    let mailbox = |of: &MailAddress| Ok::<_, String>(Mailbox::new(None, address(of)?));
    let date = std::time::UNIX_EPOCH + Duration::from_millis(message.made_ms);
    let mut letter = Letter::builder()
        .from(mailbox(&mail.from)?)
        .subject(format!("[Warren] {}", text::subject(message)))
        .date(date)
        .message_id(Some(format!("<{}@{}>", message.id, domain(&mail.from))))
        .header(header::ContentType::TEXT_PLAIN)
        // Absence notes and mailing lists do not answer.
        .raw_header(header::HeaderValue::new(
            header::HeaderName::new_from_ascii_str("Auto-Submitted"),
            "auto-generated".to_owned(),
        ));
    for to in &mail.to {
        letter = letter.to(mailbox(to)?);
    }
    Ok(letter.body(text::body(message, source)).map_err(|error| error.to_string())?.formatted())
}

fn address(of: &MailAddress) -> Result<Address, String> {
    of.as_str().parse().map_err(|error| format!("invalid email address `{}`: {error}", of.as_str()))
}

fn domain(of: &MailAddress) -> &str {
    of.as_str().rsplit_once('@').map_or("localhost", |(_, domain)| domain)
}

fn text_of(address: &MailAddress) -> String {
    address.as_str().to_owned()
}

fn told(error: impl Display) -> String {
    error.to_string()
}

fn read(file: &Path) -> Result<String, String> {
    fs::read_to_string(file).map_err(|error| format!("failed to read {}: {error}", file.display()))
}
