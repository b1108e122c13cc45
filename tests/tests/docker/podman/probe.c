/* A program that leaves the choice of its interface and address to the system.
 *
 * probe serve           answers each datagram on port 7000 with the host name
 * probe ask ADDRESS     prints the sorted host names that answer a datagram, such as a broadcast
 * probe source          prints the source address of the default route
 * probe resolve NAME    prints the first IPv4 address
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/time.h>
#include <unistd.h>

enum { PORT = 7000, NAMES_MAX = 16, NAME_BYTES = 64 };
static const char GROUP[] = "239.1.2.3";

static struct sockaddr_in address_of(const char *text) {
  return (struct sockaddr_in){AF_INET, htons(PORT), {inet_addr(text)}};
}

static int serve(int fd) {
  struct sockaddr_in peer = address_of("0.0.0.0");
  struct ip_mreq group = {{inet_addr(GROUP)}, {INADDR_ANY}};
  char name[NAME_BYTES] = "", byte;
  gethostname(name, sizeof name - 1);
  if (bind(fd, (void *)&peer, sizeof peer)) return 1;
  setsockopt(fd, IPPROTO_IP, IP_ADD_MEMBERSHIP, &group, sizeof group);
  for (socklen_t size = sizeof peer; recvfrom(fd, &byte, 1, 0, (void *)&peer, &size) >= 0;)
    sendto(fd, name, strlen(name), 0, (void *)&peer, size);
  return 1;
}

static int ask(int fd, const char *text) {
  struct sockaddr_in to = address_of(text);
  char names[NAMES_MAX][NAME_BYTES] = {""};
  int count = 0;
  setsockopt(fd, SOL_SOCKET, SO_BROADCAST, &(int){1}, sizeof(int));
  setsockopt(fd, SOL_SOCKET, SO_RCVTIMEO, &(struct timeval){1, 0}, sizeof(struct timeval));
  if (sendto(fd, "?", 1, 0, (void *)&to, sizeof to) < 0) return 1;
  while (count < NAMES_MAX && recv(fd, names[count], NAME_BYTES - 1, 0) > 0) count++;
  qsort(names, count, NAME_BYTES, (int (*)(const void *, const void *))strcmp);
  for (int i = 0; i < count; i++) printf("%s ", names[i]);
  return 0;
}

static int source(int fd) {
  struct sockaddr_in address = address_of("192.0.2.1");
  socklen_t size = sizeof address;
  if (connect(fd, (void *)&address, size) || getsockname(fd, (void *)&address, &size)) return 1;
  return puts(inet_ntoa(address.sin_addr)) < 0;
}

static int resolve(const char *name) {
  struct addrinfo *found;
  if (getaddrinfo(name, NULL, &(struct addrinfo){.ai_family = AF_INET}, &found)) return 1;
  return puts(inet_ntoa(((struct sockaddr_in *)found->ai_addr)->sin_addr)) < 0;
}

int main(int count, char **words) {
  int fd = socket(AF_INET, SOCK_DGRAM, 0);
  if (count == 2) return strcmp(words[1], "serve") ? source(fd) : serve(fd);
  if (count == 3) return strcmp(words[1], "ask") ? resolve(words[2]) : ask(fd, words[2]);
  return 2;
}
