<?php
// php laravel.php HOST:PORT COUNT
// Schedules jobs of 1 KB that are all due at once, and prints the time of each pop, and what is left as JSON.

require 'Illuminate/Queue/autoload.php';

use Illuminate\Container\Container;
use Illuminate\Queue\RedisQueue;
use Illuminate\Redis\RedisManager;

[$host, $port] = explode(':', $argv[1]);
$container = new Container();
$redis = new RedisManager($container, 'phpredis', ['default' => ['host' => $host, 'port' => $port]]);
$queue = new RedisQueue($redis);
$queue->setContainer($container);

$due = time() - (int) $argv[2];
foreach (array_chunk(range(1, (int) $argv[2]), 200) as $numbers) {
    $redis->connection()->pipeline(function () use ($queue, $numbers, $due) {
        foreach ($numbers as $number) {
            $queue->later(new DateTime('@' . ($due + $number)), 'Mail', [$number, str_repeat('x', 820)]);
        }
    });
}

// Like a worker, it pops again after an error.
for ($tries = 1, $job = null; !$job && $tries <= 3; $tries++) {
    $began = microtime(true);
    $job = $queue->pop();
    printf("pop %d: %.1f s %s\n", $tries, microtime(true) - $began, $redis->connection()->client()->getLastError());
}
$job->delete();
echo json_encode([
    'is_1_kb' => strlen($job->getRawBody()) >= 1000,
    'ready' => $redis->llen('queues:default'),
    'delayed' => $redis->zcard('queues:default:delayed'),
]);
