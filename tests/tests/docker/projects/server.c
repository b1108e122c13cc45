// The program of every container: a server, and a client of each name in its arguments.
//
// IDENTITY is the server's response. HEALTH_PORT is a second port, which only this project uses.
// CONNECT_MS is the clients' timeout. They stop after WATCH_SECONDS, if that is set. Each attempt
// appends a line to the log: its start, its end, the container's start (all in Unix ms), IDENTITY,
// the name, and the response or `!` with an error.
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <netdb.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/time.h>
#include <unistd.h>

static const char *identity;
static long long started, watch_ms;
static int log_file;

static long long now(void) {
  struct timeval time;
  gettimeofday(&time, 0);
  return time.tv_sec * 1000LL + time.tv_usec / 1000;
}

static void *serve(void *port) {
  struct sockaddr_in local = {AF_INET, htons(atoi(port)), {htonl(INADDR_ANY)}};
  int listener = socket(AF_INET, SOCK_STREAM, 0);
  if (bind(listener, (void *)&local, sizeof local) || listen(listener, 512)) exit(2);
  for (;;) {
    int fd = accept(listener, 0, 0);
    send(fd, identity, strlen(identity), MSG_NOSIGNAL);
    close(fd);
  }
}

// Acts as the upstream DNS server, and answers every query with NXDOMAIN.
static void *serve_dns(void *socket_fd) {
  int fd = *(int *)socket_fd;
  for (unsigned char message[512];;) {
    struct sockaddr_in client;
    socklen_t size = sizeof client;
    ssize_t length = recvfrom(fd, message, sizeof message, 0, (void *)&client, &size);
    if (length < 12) continue;
    message[2] |= 0x84; // An authoritative response.
    message[3] = 0x83;
    sendto(fd, message, length, 0, (void *)&client, size);
  }
}

static void record(long long start, const char *name, const char *outcome) {
  char line[512];
  int length = snprintf(line, sizeof line, "%lld %lld %lld %s %s %s\n", start, now(), started,
                        identity, name, outcome);
  if (write(log_file, line, length) != length) exit(2);
}

static void request(long long start, const char *name, struct addrinfo *server) {
  int connect_ms = atoi(getenv("CONNECT_MS"));
  struct timeval connect_timeout = {connect_ms / 1000, connect_ms % 1000 * 1000};
  struct timeval read_timeout = {.tv_sec = 10};
  char response[128] = "";
  int fd = socket(AF_INET, SOCK_STREAM, 0);
  setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &connect_timeout, sizeof connect_timeout);
  setsockopt(fd, SOL_SOCKET, SO_RCVTIMEO, &read_timeout, sizeof read_timeout);
  errno = 0;
  if (connect(fd, server->ai_addr, server->ai_addrlen) ||
      read(fd, response, sizeof response - 1) <= 0) {
    const char *error = errno == EINPROGRESS ? "Timed out" : strerror(errno);
    char address[INET_ADDRSTRLEN];
    inet_ntop(AF_INET, &((struct sockaddr_in *)server->ai_addr)->sin_addr, address, sizeof address);
    snprintf(response, sizeof response, "!%s at %s", error, address);
  }
  record(start, name, response);
  close(fd);
}

static void *watch(void *name) {
  for (long long start = now(); !watch_ms || start < started + watch_ms; start = now()) {
    struct addrinfo hints = {.ai_family = AF_INET, .ai_socktype = SOCK_STREAM}, *found;
    int error = getaddrinfo(name, "80", &hints, &found);
    if (error) {
      char outcome[128];
      snprintf(outcome, sizeof outcome, "!%s", gai_strerror(error));
      record(start, name, outcome);
    } else {
      for (struct addrinfo *one = found; one; one = one->ai_next) request(start, name, one);
      freeaddrinfo(found);
    }
    usleep(150000);
  }
  return 0;
}

int main(int count, char **arguments) {
  started = now();
  identity = getenv("IDENTITY");
  watch_ms = getenv("WATCH_SECONDS") ? atoi(getenv("WATCH_SECONDS")) * 1000LL : 0;
  log_file = open("/log/attempts", O_WRONLY | O_APPEND);
  struct sockaddr_in local = {AF_INET, htons(53), {htonl(INADDR_LOOPBACK)}};
  int dns = socket(AF_INET, SOCK_DGRAM, 0);
  if (log_file < 0 || bind(dns, (void *)&local, sizeof local)) return 2;

  sigset_t stop;
  sigemptyset(&stop);
  sigaddset(&stop, SIGTERM);
  sigprocmask(SIG_BLOCK, &stop, 0);
  pthread_t thread;
  pthread_create(&thread, 0, serve_dns, &dns);
  pthread_create(&thread, 0, serve, "80");
  pthread_create(&thread, 0, serve, getenv("HEALTH_PORT"));
  for (int index = 1; index < count; index++) pthread_create(&thread, 0, watch, arguments[index]);
  int received;
  return sigwait(&stop, &received);
}
