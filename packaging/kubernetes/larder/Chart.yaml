apiVersion: v2
name: larder
description: A cluster of cache servers for memcached clients
type: application
version: 0.15.0
appVersion: 0.15.0
keywords: [memcached, cache]
