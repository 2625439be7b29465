<?php
// Writes with phpredis or Predis until standard input ends. Prints `ok` or `error` for each attempt.
// Like a PHP application with its next request, it connects again after an error.

require 'Predis/Autoloader.php';
Predis\Autoloader::register();
error_reporting(E_ALL & ~E_DEPRECATED);
ini_set('display_errors', 'stderr');

[, $library, $mode] = $argv;
$addresses = array_slice($argv, 3);

/** phpredis leaves it to the application to ask the next Sentinel. */
function master($sentinels)
{
    foreach ($sentinels as $sentinel) {
        try {
            return (new RedisSentinel(...explode(':', $sentinel)))->getMasterAddrByName('mymaster');
        } catch (RedisException) {
        }
    }
    throw new RuntimeException('no Sentinel answers');
}

function connect($library, $mode, $addresses)
{
    $urls = array_map(fn ($address) => "tcp://$address", $addresses);
    if ($library === 'predis') {
        return match ($mode) {
            'plain' => new Predis\Client($urls[0]),
            'sentinel' => new Predis\Client($urls, ['replication' => 'sentinel', 'service' => 'mymaster']),
            'cluster' => new Predis\Client($urls, ['cluster' => 'redis']),
        };
    }
    if ($mode === 'cluster') {
        return new RedisCluster(null, $addresses, 5, 5);
    }

    $client = new Redis();
    $client->connect(...($mode === 'plain' ? explode(':', $addresses[0]) : master($addresses)));
    return $client;
}

stream_set_blocking(STDIN, false);
[$key, $client, $acknowledged] = ["$library-$mode", null, []];
for ($number = 1; fread(STDIN, 1) === '' && !feof(STDIN); $number++) {
    try {
        $client ??= connect($library, $mode, $addresses);
        // phpredis returns false for some errors.
        if ($client->sadd($key, $number) === false) {
            throw new RuntimeException('SADD has failed');
        }
        $acknowledged[] = $number;
        echo "ok\n";
    } catch (Exception $error) {
        $client = null;
        echo "error\n";
        fwrite(STDERR, $error->getMessage() . "\n");
    }
    usleep(20000);
}

$lost = array_diff($acknowledged, connect($library, $mode, $addresses)->smembers($key));
fwrite(STDERR, 'lost: ' . implode(' ', $lost) . "\n");
exit($lost ? 1 : 0);
