# Every module of community.rabbitmq that can use the management API. test_tools.py sets the variables.
- hosts: localhost
  gather_facts: false
  collections: [community.rabbitmq]
  vars:
    login: &login
      login_host: "{{ api_host }}"
      login_port: "{{ api_port }}"
      login_user: "{{ api_user }}"
      login_password: "{{ api_password }}"
  tasks:
    - rabbitmq_vhost: { <<: *login, name: shop }
    - rabbitmq_user:
        <<: *login
        user: clerk
        password: s3cret
        update_password: always
        tags: management,policymaker
        permissions: [{ vhost: shop, configure_priv: '^(?!amq\.)', write_priv: .*, read_priv: ^orders }]
        topic_permissions: [{ vhost: shop, exchange: amq.topic, write_priv: '^{username}\.', read_priv: .* }]
    - rabbitmq_policy:
        <<: *login
        vhost: shop
        name: limits
        pattern: '^(?!amq\.)'
        apply_to: queues
        priority: "3"
        tags: { max-length: 100, dead-letter-exchange: amq.fanout }
    - rabbitmq_exchange: { <<: *login, vhost: shop, name: events, exchange_type: topic, internal: true }
    - rabbitmq_queue:
        <<: *login
        vhost: shop
        name: orders
        message_ttl: 60000
        max_length: 1000
        dead_letter_exchange: events
        dead_letter_routing_key: dead
        arguments: { x-queue-type: quorum }
    - rabbitmq_queue: { <<: *login, vhost: shop, name: mail, max_priority: 5, auto_expires: 3600000 }
    - rabbitmq_binding: { <<: *login, vhost: shop, name: events, dest: orders, type: queue, routing_key: "order.#" }
    - rabbitmq_binding: { <<: *login, vhost: shop, name: amq.topic, dest: events, type: exchange }
