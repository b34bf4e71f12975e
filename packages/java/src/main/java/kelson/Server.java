package kelson;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.UncheckedIOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Collectors;

/** The process that the members are in. */
final class Server {
    private static final long START_TIMEOUT_SECONDS = 30;
    /** The process says by itself, and sooner, when a fault takes too long. */
    private static final Duration FAULT_TIMEOUT = Duration.ofMinutes(1);
    /** As many lines of the log as an error shows. */
    private static final int LOG_LINES = 20;
    private static final Pattern ENDPOINTS = Pattern.compile("\"endpoints\":\\[([^]]*)]");
    private static final Pattern CONTROL = Pattern.compile("\"control\":\"([^\"]+)\"");
    private static final Pattern URL = Pattern.compile("\"([^\"]+)\"");

    private final Path log;
    private final Process process;
    private final List<URI> endpoints;
    private final String control;
    private HttpClient client;

    /** Starts the program, and returns when it serves, or throws with its log. */
    Server(List<String> command, Path log) {
        this.log = log;
        try {
            process = new ProcessBuilder(command).redirectError(log.toFile()).start();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
        String line;
        try {
            line = firstLine();
        } catch (IllegalStateException error) {
            kill();
            throw error;
        }
        endpoints = urls(first(ENDPOINTS, line));
        control = first(CONTROL, line);
    }

    private String firstLine() {
        BufferedReader output = new BufferedReader(new InputStreamReader(process.getInputStream(), StandardCharsets.UTF_8));
        CompletableFuture<String> said = CompletableFuture.supplyAsync(() -> {
            try {
                return output.readLine();
            } catch (IOException error) {
                throw new UncheckedIOException(error);
            }
        }, task -> {
            // Not in the common pool, whose threads may all wait for members.
            Thread thread = new Thread(task, "kelson");
            thread.setDaemon(true);
            thread.start();
        });
        String why;
        try {
            String line = said.get(START_TIMEOUT_SECONDS, TimeUnit.SECONDS);
            if (line != null) {
                return line;
            }
            why = "ended";
        } catch (TimeoutException error) {
            why = "does not serve after " + START_TIMEOUT_SECONDS + " s";
        } catch (ExecutionException error) {
            why = "says nothing: " + error.getCause();
        } catch (InterruptedException error) {
            Thread.currentThread().interrupt();
            why = "was not waited for";
        }
        throw new IllegalStateException("kelson " + why + "\n" + summary());
    }

    private static String first(Pattern pattern, String text) {
        Matcher found = pattern.matcher(text);
        if (!found.find()) {
            throw new IllegalStateException("kelson does not say what this package needs, and is of another version: " + text);
        }
        return found.group(1);
    }

    private static List<URI> urls(String list) {
        return URL.matcher(list).results().map(url -> URI.create(url.group(1))).collect(Collectors.toList());
    }

    /** Where the members listen for clients. */
    List<URI> endpoints() {
        return endpoints;
    }

    /** Where they listen for each other. */
    List<URI> peers() {
        Pattern peer = Pattern.compile("\"peer\":(\"[^\"]+\")");
        return urls(peer.matcher(send(HttpRequest.newBuilder(URI.create(control + "/state")))).results()
            .map(found -> found.group(1)).collect(Collectors.joining(",")));
    }

    /** Has a fault befall members; the body says which, in JSON. */
    void ask(String fault, String body) {
        send(HttpRequest.newBuilder(URI.create(control + "/" + fault)).POST(HttpRequest.BodyPublishers.ofString(body)));
    }

    private String send(HttpRequest.Builder request) {
        try {
            HttpResponse<String> answer =
                client().send(request.timeout(FAULT_TIMEOUT).build(), HttpResponse.BodyHandlers.ofString());
            if (answer.statusCode() != 200) {
                throw new IllegalStateException(answer.uri().getPath() + ": " + answer.body().trim());
            }
            return answer.body();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        } catch (InterruptedException error) {
            Thread.currentThread().interrupt();
            throw new IllegalStateException("interrupted while a fault was awaited", error);
        }
    }

    /** Made when it is first needed: it sets up TLS, which takes many times as long as a member's start. */
    private synchronized HttpClient client() {
        if (client == null) {
            client = HttpClient.newHttpClient();
        }
        return client;
    }

    /** Who leads, once somebody does. */
    int leader() {
        return Integer.parseInt(send(HttpRequest.newBuilder(URI.create(control + "/leader"))).trim());
    }

    /** Ends all members as a crash does. A second call does nothing. */
    void kill() {
        process.destroyForcibly().onExit().join();
    }

    /** What the members have logged. */
    String log() {
        try {
            return Files.exists(log) ? Files.readString(log) : "";
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    private String summary() {
        List<String> lines = new ArrayList<>(List.of(log().split("\n")));
        if (lines.size() > LOG_LINES) {
            // What is wrong with a flag stands before the usage, everything else at the end.
            lines.subList(3, lines.size() - LOG_LINES + 4).clear();
            lines.add(3, "...");
        }
        return String.join("\n", lines);
    }
}
