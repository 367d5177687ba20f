<?php
// PDO with persistent connections. See `Client` in test-pools for the protocol.
[, $name, $port, $token, $ca] = $argv;
$dsn = str_replace('pdo-', '', $name) . ":host=127.0.0.1;port=$port;dbname=app";
$options = [PDO::ATTR_PERSISTENT => true] + ($name === 'pdo-mysql' ? [PDO::MYSQL_ATTR_SSL_CA => $ca] : []);

while ($statement = fgets(STDIN)) {
    try {
        // A new object for each call, as in a web request.
        (new PDO($dsn, 'app', $token, $options))->exec(trim($statement));
        echo "ok\n";
    } catch (PDOException $error) {
        echo json_encode($error->getMessage()), "\n";
    }
}
