apiVersion: v2
name: quorate
description: A Raft-replicated message broker that speaks AMQP 0-9-1
type: application
version: 0.7.0
appVersion: "0.7.0"
kubeVersion: ">=1.25.0-0"
